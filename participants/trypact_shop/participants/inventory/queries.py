"""InventoryService: adds shops and stock, and returns shops, goods and stock."""

from collections.abc import Iterable
from typing import Any

from sqlalchemy import Connection, Select, bindparam, func, select, update

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Invalid, NotFound
from trypact_shop.participants.inventory.tables import (
    PACKING_CHARACTERS_MAX,
    applied_request,
    goods,
    shop,
    stock,
    stock_work_detail,
)
from trypact_shop.runtime.calls import callers
from trypact_shop.runtime.calls.rpc import from_row, threaded, to_row
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import SqlServicer, save
from trypact_shop.runtime.persistence.idempotency import claim_request
from trypact_shop.v1 import inventory_pb2, inventory_pb2_grpc

# The shop's columns are empty for a shop that is not saved.
_GOODS = (
    select(goods, *(column for column in shop.c if column is not shop.c.shop_id))
    .outerjoin(shop, shop.c.shop_id == goods.c.shop_id)
    .where(goods.c.sku_id.in_(bindparam("sku_ids", expanding=True)))
)
_UNDECIDED = ("reserved", "deducting", "releasing")


class InventoryService(SqlServicer, inventory_pb2_grpc.InventoryServiceServicer):
    """Serves proto/trypact_shop/v1/inventory.proto."""

    @threaded
    def SaveShop(self, request: inventory_pb2.SaveShopRequest) -> inventory_pb2.SaveShopResponse:
        """Create or change a shop."""
        new = request.shop
        checks.identity("shop.shop_id", new.shop_id)
        checks.text("shop.shop_name", new.shop_name)
        checks.cents("shop.ship_expense_cents", new.ship_expense_cents, least=0)
        checks.cents("shop.free_from_cents", new.free_from_cents, least=0)
        checks.whole("shop.commission_bp", new.commission_bp, 0, checks.COMMISSION_BP_MAX)
        with self._engine.begin() as connection:
            save(connection, shop, to_row(new))
        return inventory_pb2.SaveShopResponse()

    @threaded
    def GetShops(self, request: inventory_pb2.GetShopsRequest) -> inventory_pb2.GetShopsResponse:
        """Return shops with their terms."""
        query = select(shop).order_by(shop.c.shop_id)
        if request.shop_ids:
            query = query.where(shop.c.shop_id.in_(request.shop_ids))
        shops = [from_row(inventory_pb2.Shop, row) for row in self._rows(query)]
        return inventory_pb2.GetShopsResponse(shops=shops)

    @threaded
    def AddStock(self, request: inventory_pb2.AddStockRequest) -> inventory_pb2.AddStockResponse:
        """Add pieces to a warehouse, and create the goods or update their prices."""
        new = request.goods
        checks.identity("goods.sku_id", new.sku_id)
        checks.identity("goods.shop_id", new.shop_id)
        checks.text("goods.goods_name", new.goods_name)
        checks.cents("goods.price_cents", new.price_cents, least=0)
        checks.cents("goods.list_price_cents", new.list_price_cents, least=new.price_cents)
        checks.text("goods.goods_desc", new.goods_desc, least=0)
        checks.text("goods.image", new.image, least=0)
        checks.text("goods.packing", new.packing, least=0, most=PACKING_CHARACTERS_MAX)
        checks.whole("goods.order_type", new.order_type, 0, checks.ID_MAX)
        checks.identity("warehouse_id", request.warehouse_id)
        checks.whole("quantity", request.quantity, 0, checks.STOCK_MAX)
        values = to_row(new) | {"order_type": new.order_type or 1}
        if not new.packing:
            del values["packing"]
        callers.current().check_shop(new.shop_id, f"sku {new.sku_id}")
        with self._engine.begin() as connection:
            if not claim_request(connection, applied_request, request):
                return inventory_pb2.AddStockResponse()
            # Inserted before the check, because two sellers can create the same sku at once.
            insert_all(connection, goods, [values], skip_existing=True)
            query = select(goods.c.shop_id).where(goods.c.sku_id == new.sku_id)
            shop_id = connection.execute(query).scalar_one()
            callers.current().check_shop(shop_id, f"sku {new.sku_id}")
            if shop_id != new.shop_id:
                # Open orders are split into parcels by the shops of their skus.
                raise Invalid(
                    "goods.shop_id",
                    f"must stay {shop_id}, because a sku cannot move to another shop",
                )
            del values["sku_id"]
            connection.execute(update(goods).where(goods.c.sku_id == new.sku_id).values(values))
            _add(connection, new.sku_id, request.warehouse_id, request.quantity)
        return inventory_pb2.AddStockResponse()

    @threaded
    def GetGoods(self, request: inventory_pb2.GetGoodsRequest) -> inventory_pb2.GetGoodsResponse:
        """Return goods and prices in the requested order, and their shops."""
        with self._reading.connect() as connection:
            rows = connection.execute(_GOODS, {"sku_ids": list(request.sku_ids)})
            found = {row.sku_id: row for row in rows}
        missing = [str(sku_id) for sku_id in request.sku_ids if sku_id not in found]
        if missing:
            raise NotFound(f"there are no goods with sku {', '.join(missing)}")
        listed = [
            from_row(inventory_pb2.Goods, found[id_], packing=None) for id_ in request.sku_ids
        ]
        saved = {row.shop_id: row for row in found.values() if row.shop_name}
        shops = [from_row(inventory_pb2.Shop, row) for row in saved.values()]
        return inventory_pb2.GetGoodsResponse(goods=listed, shops=shops)

    @threaded
    def GetStock(self, request: inventory_pb2.GetStockRequest) -> inventory_pb2.GetStockResponse:
        """Return the stock by sku and warehouse; a seller gets only that of its shops."""
        query, caller = _stock_query(request.sku_ids), callers.current()
        if caller.is_seller:
            query = query.where(goods.c.shop_id.in_(caller.shop_ids))
        rows = self._rows(query)
        stocks = [from_row(inventory_pb2.Stock, row, undecided=int(row.undecided)) for row in rows]
        return inventory_pb2.GetStockResponse(stocks=stocks)

    @threaded
    def GetOrderStock(
        self, request: inventory_pb2.GetOrderStockRequest
    ) -> inventory_pb2.GetOrderStockResponse:
        """Return the stock of orders, with released and refunded pieces."""
        held = stock_work_detail.c
        query = (
            select(
                held.order_id,
                held.sku_id,
                held.warehouse_id,
                held.quantity,
                goods.c.packing,
                goods.c.shop_id,
            )
            .join(goods, goods.c.sku_id == held.sku_id)
            .where(held.order_id.in_(list(request.order_ids)))
            .order_by(held.sku_id, held.warehouse_id)
        )
        stocks = [from_row(inventory_pb2.OrderStock, row) for row in self._rows(query)]
        return inventory_pb2.GetOrderStockResponse(stocks=stocks)


def _add(connection: Connection, sku_id: int, warehouse_id: int, quantity: int) -> None:
    empty = {"sku_id": sku_id, "warehouse_id": warehouse_id, "available": 0, "total": 0}
    insert_all(connection, stock, [empty], skip_existing=True)
    connection.execute(
        update(stock)
        .where(stock.c.sku_id == sku_id, stock.c.warehouse_id == warehouse_id)
        .values(available=stock.c.available + quantity, total=stock.c.total + quantity)
    )


def _stock_query(sku_ids: Iterable[int]) -> Select[Any]:
    undecided = (
        select(func.coalesce(func.sum(stock_work_detail.c.quantity), 0))
        .where(stock_work_detail.c.sku_id == stock.c.sku_id)
        .where(stock_work_detail.c.warehouse_id == stock.c.warehouse_id)
        .where(stock_work_detail.c.state.in_(_UNDECIDED))
        .scalar_subquery()
    )
    query = (
        select(stock, goods.c.goods_name, goods.c.price_cents, undecided.label("undecided"))
        .join(goods, goods.c.sku_id == stock.c.sku_id)
        .order_by(stock.c.sku_id, stock.c.warehouse_id)
    )
    wanted = list(sku_ids)
    return query.where(stock.c.sku_id.in_(wanted)) if wanted else query
