"""The stock, and a limit for each customer that holds for concurrent orders."""

from service import sql
from sqlalchemy import Connection
from trypact import Refuse

PIECES_PER_BUYER = 4


def take(db: Connection, buyer: int, item: str, pieces: int) -> None:
    """Take pieces for a buyer. A refusal rolls back all writes of the calling Try."""
    # The statement locks the buyer's row even for a first order, so concurrent orders take turns.
    count = """
        INSERT INTO purchases VALUES (:buyer, :item, :pieces)
        ON CONFLICT (buyer, item) DO UPDATE SET pieces = purchases.pieces + :pieces
        RETURNING pieces"""
    if sql(db, count, buyer=buyer, item=item, pieces=pieces).scalar_one() > PIECES_PER_BUYER:
        raise Refuse("over_limit")
    hold = "UPDATE stock SET free = free - :pieces WHERE item = :item AND free >= :pieces"
    if sql(db, hold, item=item, pieces=pieces).rowcount == 0:
        raise Refuse("sold_out")


def give_back(db: Connection, buyer: int, item: str, pieces: int) -> None:
    count = "UPDATE purchases SET pieces = pieces - :pieces WHERE buyer = :buyer AND item = :item"
    sql(db, count, buyer=buyer, item=item, pieces=pieces)
    sql(db, "UPDATE stock SET free = free + :pieces WHERE item = :item", item=item, pieces=pieces)
