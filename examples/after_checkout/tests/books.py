"""Compares the shop's rows with each other, and with the money at the provider."""

from collections import Counter

STOCK = {"tea": 1000, "cup": 2}


def differences(rows, payments, limit):
    """Return what does not add up. `rows` returns the rows of a query, as tuples."""
    paid = rows("""
        SELECT payment, pieces * price FROM orders WHERE state = 'paid'
        UNION ALL
        SELECT payment, cents FROM periods JOIN subscriptions USING (buyer, number)
        WHERE state = 'paid'""")
    taken = rows("""
        SELECT buyer, item, sum(pieces - borrowed - returned) FROM orders
        WHERE state <> 'cancelled' GROUP BY buyer, item""")
    stock = Counter(STOCK)
    for _, item, pieces in taken:
        stock[item] -= pieces
    refunded = rows("SELECT payment, refunded FROM orders WHERE refunded <> 0")
    pairs = {
        "captured money": (
            paid,
            [(each.id, each.cents) for each in payments if each.status == "captured"],
        ),
        "authorizations": (
            rows("SELECT payment FROM orders WHERE state = 'authorized'"),
            [(each.id,) for each in payments if each.status == "authorized"],
        ),
        "refunded money": (
            refunded,
            [(each.id, each.refunded()) for each in payments if each.refunded()],
        ),
        "claims": (
            refunded,
            rows("""
                SELECT payment, sum(cents) FROM refunds JOIN orders ON xid = order_xid
                GROUP BY payment"""),
        ),
        "parcels": (rows("SELECT xid FROM orders WHERE state = 'paid'"), rows("TABLE parcels")),
        "stock": (stock.items(), rows("TABLE stock")),
        "purchases": (
            [each for each in taken if each[2]],
            rows("SELECT * FROM purchases WHERE pieces <> 0"),
        ),
        "limit": ([], [each for each in taken if each[2] > limit]),
    }
    return [
        f"{name}: missing {list(missing)}, unexpected {list(unexpected)}"
        for name, (expected, found) in pairs.items()
        for missing, unexpected in [_compare(Counter(expected), Counter(found))]
        if missing or unexpected
    ]


def _compare(expected, found):
    return expected - found, found - expected
