"""The registered order types."""

from dataclasses import asdict

from sqlalchemy import Connection, select

from trypact_shop.contracts.business import STOCK, Business
from trypact_shop.contracts.errors import Invalid, NotFound
from trypact_shop.participants.order.storage.tables import order_business
from trypact_shop.runtime.persistence.database import save


def register(connection: Connection, business: Business) -> None:
    """Create an order type, or change its actions for new orders. Raises Invalid."""
    if business.type == STOCK.type:
        raise Invalid("type", "must be at least 2, because 1 is reserved for goods from the stock")
    save(connection, order_business, asdict(business))


def get(connection: Connection, order_type: int) -> Business:
    """Return the business of an order type. Raises NotFound."""
    query = select(order_business).where(order_business.c.type == order_type)
    row = connection.execute(query).first()
    if row is None:
        raise NotFound(f"order type {order_type} is not registered")
    return Business.of(row)


def registered(connection: Connection) -> list[Business]:
    """Return all businesses by their types, the one for goods from the stock included."""
    rows = connection.execute(select(order_business).order_by(order_business.c.type))
    return [STOCK, *map(Business.of, rows)]
