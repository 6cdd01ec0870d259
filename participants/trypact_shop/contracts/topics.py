"""The topics of messages. Each subscriber decodes the fields of the payload that it needs."""

# An unpaid order has reserved goods. The dispatch service locks them in the warehouse.
ORDER_CREATED = "order.created"
# The member service adds points, and the dispatch service deducts the goods in the warehouse.
ORDER_PAID = "order.paid"
# An order with reserved goods was cancelled. The dispatch service unlocks them in the warehouse.
ORDER_CANCELLED = "order.cancelled"
# The member service takes points back, and the dispatch service takes pieces out of parcels.
ORDER_REFUNDED = "order.refunded"
