"""The loads of the checkout."""

from itertools import product

from msgspec.structs import replace

from tests.bench.results import CheckoutLoad

# The systems beside trypact.
UNPROTECTED = "unprotected"
DBOS = "DBOS"
VIEWS = ("def", "async")
WALLETS = {"tcc": "TCC branch", "saga": "saga step"}
CLIENTS = 64
PROCESSES = ("orders", "stock", "wallet", "coordinator", "database")


def loads(with_peers: bool) -> list[CheckoutLoad]:
    """Return the loads in an order in which trypact's turns are between those of the baselines."""
    systems = [(UNPROTECTED, "tcc"), ("trypact", "tcc"), ("trypact", "saga")]
    systems += [(DBOS, "tcc")] * with_peers
    shapes = ((CLIENTS, False), (CLIENTS, True), (1, False))
    return [
        CheckoutLoad(system, view, clients, is_sold_out, wallet)
        for (clients, is_sold_out), view, (system, wallet) in product(shapes, VIEWS, systems)
    ]


def one_process_loads() -> list[CheckoutLoad]:
    """Return the loads in an order in which DBOS's turn is between those of trypact."""
    systems = [("trypact", "tcc"), (DBOS, "tcc"), ("trypact", "saga")]
    return [
        CheckoutLoad(system, "def", clients, False, wallet, is_one_process=True)
        for clients, (system, wallet) in product((CLIENTS, 1), systems)
    ]


def baseline(load: CheckoutLoad, system: str) -> CheckoutLoad:
    """Return the load of another system, which has only one form of the wallet."""
    return replace(load, system=system, wallet="tcc")


def describe(load: CheckoutLoad) -> str:
    clients = "1 client" if load.clients == 1 else f"{load.clients} clients"
    return f"{clients}, sold out" if load.is_sold_out else clients
