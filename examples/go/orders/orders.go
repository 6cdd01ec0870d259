package main

import (
	"cmp"

	"gorm.io/gorm"
	"trypact.example/trypact"
)

// Draft is the cart as the buyer saw it at the checkout.
type Draft struct {
	Buyer  string `json:"buyer"` // A real service takes the buyer from the session.
	Lines  []Line `json:"lines"`
	Coupon string `json:"coupon"`
	Note   string `json:"note"`
}

// Line is one item of a cart.
type Line struct {
	Item  string `json:"item"`
	Count int    `json:"count"`
	Cents int64  `json:"cents"` // the price of the whole line
}

// Total returns the price in cents. A coupon takes off a tenth.
func (d Draft) Total() int64 {
	var cents int64
	for _, line := range d.Lines {
		cents += line.Cents
	}
	if d.Coupon != "" {
		cents -= cents / 10
	}
	return cents
}

// Sale is a draft with the total that the buyer pays. Any instance may save it, even one of
// another release, whose Total could differ. It does not embed Draft, because a MarshalJSON or
// UnmarshalJSON of Draft would then apply to the whole sale, and drop Cents.
type Sale struct {
	Buyer  string `json:"buyer"`
	Lines  []Line `json:"lines"`
	Coupon string `json:"coupon"`
	Note   string `json:"note"`
	Cents  int64  `json:"cents"`
}

func newSale(d Draft) Sale {
	return Sale{Buyer: d.Buyer, Lines: d.Lines, Coupon: d.Coupon, Note: d.Note, Cents: d.Total()}
}

// Order is a row of the table `orders`.
type Order struct {
	ID    int64
	Xid   string
	Buyer string
	Cents int64
	Note  string
	Lines []OrderLine
}

// OrderLine is a row of the table `order_lines`.
type OrderLine struct {
	OrderID int64  `gorm:"primaryKey"`
	Item    string `gorm:"primaryKey"`
	Count   int
}

// saveOrder turns the cart and the coupon into an order, and returns the order's id.
func saveOrder(tx *gorm.DB, xid string, sale Sale) (int64, error) {
	order := Order{Xid: xid, Buyer: sale.Buyer, Cents: sale.Cents, Note: sale.Note}
	for _, line := range sale.Lines {
		taken := tx.Exec(`DELETE FROM cart_lines WHERE buyer = ? AND item = ? AND count = ? AND cents = ?`,
			sale.Buyer, line.Item, line.Count, line.Cents)
		if taken.RowsAffected == 0 {
			return 0, cmp.Or(taken.Error, trypact.Refuse("cart_changed"))
		}
		order.Lines = append(order.Lines, OrderLine{Item: line.Item, Count: line.Count})
	}
	if sale.Coupon != "" {
		taken := tx.Exec(`DELETE FROM coupons WHERE code = ?`, sale.Coupon)
		if taken.RowsAffected == 0 {
			return 0, cmp.Or(taken.Error, trypact.Refuse("coupon_used"))
		}
	}
	err := tx.Create(&order).Error
	return order.ID, err
}
