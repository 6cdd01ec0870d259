"""Orders in the sample application: all participants that an order uses, with a database each.

An order has three tcc branches, a message and a notice. Most of the time is spent on the local
commits of the participants. The message leads to the parcels in dispatch and warehouse.
"""

import contextlib
import sys
from collections.abc import Iterator

import grpc
from trypact_shop import seed
from trypact_shop.credentials import FOLDER_VARIABLE
from trypact_shop.credentials.keys import load_keys
from trypact_shop.demo.clients import with_any_key
from trypact_shop.runtime.process.endpoints import REDIS_VARIABLE, environment_variable
from trypact_shop.v1 import balance_pb2, balance_pb2_grpc, inventory_pb2, inventory_pb2_grpc

from tests.bench.client import LoadSpec
from tests.bench.plan import Plan, Step, median_turns
from tests.bench.processes import Processes, load_result, pids_of, temporary_folder
from tests.bench.results import BenchmarkResults, Load
from tests.support.servers.process import ServerProcess, start_coordinator
from tests.support.shop.keys import credentials

# The participants of an order that the balance pays. Each group needs the addresses of the earlier
# ones. `checkout` runs the Redis server for the order numbers.
_GROUPS = (
    ("inventory", "coupon", "balance", "member", "notification", "checkout"),
    ("order",),
    ("dispatch", "warehouse"),
)
BUYERS = 64
PIECES = 1_000_000
MONEY_CENTS = 100_000_000
_CALL_SECONDS = 10.0


def shop(plan: Plan) -> Iterator[Step]:
    """Orders in the sample application."""

    def run(processes: Processes, results: BenchmarkResults) -> str:
        loads = median_turns(plan.journals, lambda kind: _turn(processes, plan, kind), plan.rounds)
        results.loads += loads
        return ", ".join(f"{load.rate:,.0f} orders/s on {load.system}" for load in loads)

    yield Step("shop", len(plan.journals) * plan.rounds * (plan.load_seconds + 6.0), run)


def _turn(processes: Processes, plan: Plan, kind: str) -> Load:
    with contextlib.ExitStack() as stack:
        journal = stack.enter_context(processes.journal(kind))
        coordinator, address = start_coordinator(journal)
        stack.callback(coordinator.kill)
        participants = start_participants(processes, stack, kind, address)
        add_stock_and_money(participants)
        order = LoadSpec(
            "shop",
            endpoint_of(participants["order"]),
            BUYERS,
            plan.warm_up_seconds,
            plan.seconds,
            key=load_keys("checkout", credentials()).sends["order"],
        )
        seen, usage = processes.measure(
            order, pids_of({"coordinator": coordinator, **participants}), journal
        )
        coordinator.stop()
    load = load_result("shop", kind, BUYERS, seen, usage, coordinator.output)
    return merge_participants(load, set(participants))


def start_participants(
    processes: Processes, stack: contextlib.ExitStack, kind: str, coordinator: str
) -> dict[str, ServerProcess]:
    """Start the participants."""
    folder = stack.enter_context(temporary_folder())
    participants: dict[str, ServerProcess] = {}
    redis = f"embedded:{folder}/checkout"

    def start(name: str, environment: dict[str, str]) -> None:
        database = f"sqlite:///{folder}/{name}.db"
        if name == "checkout":
            database = redis
        elif kind == "postgresql":
            database = stack.enter_context(processes.journal(kind))
        command = [sys.executable, "-m", "trypact_shop.runtime.serve", name, "--database", database]
        command += ["--coordinator", coordinator, "--listen", "127.0.0.1:0"]
        participants[name] = ServerProcess(command, environment)
        stack.callback(participants[name].kill)

    environment = {REDIS_VARIABLE: redis, FOLDER_VARIABLE: str(credentials())}
    for group in _GROUPS:
        for name in group:
            start(name, environment)
        for name in group:
            environment[environment_variable(name)] = endpoint_of(participants[name])
    return participants


def endpoint_of(process: ServerProcess) -> str:
    """Return the address of a participant."""
    return process.wait_for(r"listening on (\S+)")[1]


def add_stock_and_money(participants: dict[str, ServerProcess]) -> None:
    """Add stock to the inventory, and buyers with money."""
    with (
        grpc.insecure_channel(endpoint_of(participants["inventory"])) as inventory,
        grpc.insecure_channel(endpoint_of(participants["balance"])) as balance,
        grpc.insecure_channel(endpoint_of(participants["member"])) as member,
    ):
        inventory, balance, member = (
            with_any_key(each, credentials(), _CALL_SECONDS)
            for each in (inventory, balance, member)
        )
        goods = inventory_pb2.Goods(
            sku_id=1, shop_id=1, goods_name="Tea", list_price_cents=100, price_cents=100
        )
        inventory_pb2_grpc.InventoryServiceStub(inventory).AddStock(
            inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1, quantity=PIECES),
            timeout=_CALL_SECONDS,
        )
        accounts = balance_pb2_grpc.BalanceServiceStub(balance)
        for user_id in range(1, BUYERS + 1):
            deposit = balance_pb2.DepositRequest(user_id=user_id, money_cents=MONEY_CENTS)
            accounts.Deposit(deposit, timeout=_CALL_SECONDS)
            seed.register(member, seed.Buyer(user_id, MONEY_CENTS, ()))


def merge_participants(load: Load, participants: set[str]) -> Load:
    """Return the load with the CPU of all participants added up."""
    cpu = {name: ms for name, ms in load.cpu_ms.items() if name not in participants}
    cpu["participant"] = sum(ms for name, ms in load.cpu_ms.items() if name in participants)
    return Load(**{**{f: getattr(load, f) for f in load.__struct_fields__}, "cpu_ms": cpu})
