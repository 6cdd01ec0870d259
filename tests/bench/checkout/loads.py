"""The loads of the checkout."""

from itertools import product

from tests.bench.results import CheckoutLoad

# The systems beside trypact.
UNPROTECTED = "unprotected"
DBOS = "DBOS"
VIEWS = ("def", "async")
CLIENTS = 64
PROCESSES = ("orders", "stock", "wallet", "coordinator", "database")


def loads(with_peers: bool) -> list[CheckoutLoad]:
    """Return the loads in an order in which trypact's turn is next to those of both baselines."""
    systems = (UNPROTECTED, "trypact", DBOS) if with_peers else (UNPROTECTED, "trypact")
    shapes = ((CLIENTS, False), (CLIENTS, True), (1, False))
    return [
        CheckoutLoad(system, view, clients, is_sold_out)
        for (clients, is_sold_out), view, system in product(shapes, VIEWS, systems)
    ]


def describe(load: CheckoutLoad) -> str:
    clients = "1 client" if load.clients == 1 else f"{load.clients} clients"
    return f"{clients}, sold out" if load.is_sold_out else clients
