"""The configurations to explore. Each is small enough to visit every state."""

from trypact_coordinator.core.transaction import BranchSpec, DeliverOn, Kind

from tests.coordinator.model.failing_pivots import FailingPivotModel
from tests.coordinator.model.joined_calls import JoinedCallsModel
from tests.coordinator.model.local_commit import LocalCommitModel, LostLocalCommitModel
from tests.coordinator.model.lost_history import LostHistoryModel
from tests.coordinator.model.ownership import OwnershipModel, Standby
from tests.coordinator.model.payments import PaymentModel
from tests.coordinator.model.restore import RestoreModel
from tests.coordinator.model.world import Config
from tests.coordinator.sim.services import (
    BANK,
    CATALOG,
    OLD_BANK,
    PRICES,
    STOCK,
    Call,
    Reserve,
    service,
)


def tcc(branch_id: str, *after: str) -> BranchSpec:
    return BranchSpec(branch_id, Kind.TCC, "p.do", after=after)


def saga(branch_id: str, *after: str, attempts: int = 0, retry_for_ms: int = 0) -> BranchSpec:
    return BranchSpec(
        branch_id,
        Kind.SAGA,
        "p.do",
        after=after,
        attempts_max=attempts,
        retry_for_ms=retry_for_ms,
    )


def pivot(branch_id: str, *after: str) -> BranchSpec:
    return BranchSpec(branch_id, Kind.SAGA, "p.do", after=after, pivot=True)


def message(branch_id: str, *after: str, on: DeliverOn = DeliverOn.CONFIRM) -> BranchSpec:
    return BranchSpec(branch_id, Kind.MESSAGE, "p.do", after=after, on=on)


def notice(branch_id: str, *after: str, delay_ms: int = 0) -> BranchSpec:
    return BranchSpec(
        branch_id, Kind.NOTICE, "p.do", after=after, on=DeliverOn.ANY, delay_ms=delay_ms
    )


def configurations(branches: int) -> dict[str, Config]:
    """Return the configurations with up to that many branches, by name."""
    # Two faults if the state space stays small enough.
    faults = 2 if branches == 3 else 1
    return {
        "tcc in parallel": Config((tcc("a"), tcc("b"), tcc("c"), tcc("d"))[:branches], faults=1),
        "tcc in sequence": Config(
            (tcc("a"), tcc("b", "a"), tcc("c", "b"), tcc("d", "c"))[:branches], faults=1
        ),
        "saga in sequence": Config(
            (saga("a"), saga("b", "a"), saga("c", "b"), saga("d", "c"))[:branches], faults=faults
        ),
        "saga with a tcc branch": Config(
            (saga("a"), tcc("b", "a"), saga("c", "b"), message("d", on=DeliverOn.ANY))[:branches],
            faults=1,
        ),
        "all kinds": Config(
            (
                tcc("a"),
                saga("b", "a"),
                message("c", "a", on=DeliverOn.ANY),
                notice("d", delay_ms=1),
            )[:branches],
            faults=faults,
        ),
        "an operator": Config(
            (tcc("a"), saga("b"), message("c"))[:branches], faults=1, operator=True
        ),
        "interactive": Config(
            (tcc("a"), saga("b"), tcc("d"))[: branches - 1],
            faults=1,
            interactive=True,
            deliveries=(message("c", "a"),),
        ),
        "two runs of an initiator": Config(
            (tcc("a"), saga("d"))[: branches - 2],
            faults=1,
            interactive=True,
            other_run=(tcc("b"),),
        ),
        "an added saga step": Config(
            (saga("a"),), faults=1, interactive=True, other_run=(saga("b"),)
        ),
        "a pivot": Config(
            (tcc("a"), pivot("p", "a"), saga("f", "p"), message("c", "f", on=DeliverOn.ANY))[
                :branches
            ],
            faults=faults,
        ),
        "a pivot and an operator": Config(
            (saga("a"), pivot("p", "a"), saga("f", "p"), saga("g", "p"))[:branches],
            faults=1,
            operator=True,
            pending=True,
        ),
        "budgets": Config((saga("a", attempts=1), saga("b", "a", retry_for_ms=2)), faults=3),
        "pending": Config((tcc("a"), saga("b", "a")), faults=1, pending=True),
        "reservations that expire": Config((tcc("a"), tcc("b")), faults=2, expires=True),
        "many faults": Config((tcc("a"), notice("b", "a", delay_ms=1)), faults=3, pending=True),
    }


def lost_history_models() -> dict[str, LostHistoryModel]:
    """Return the models with a failover that loses records, by name."""
    configs = {
        "in parallel": Config((tcc("a"), saga("b")), faults=0),
        "a budget": Config((saga("a", attempts=1),), faults=1),
        "a message": Config((tcc("a"), message("c", on=DeliverOn.CANCEL)), faults=0, pending=True),
        "a pivot": Config((tcc("a"), pivot("p", "a"), saga("f", "p")), faults=0, pending=True),
        "interactive": Config((tcc("a"), saga("b")), faults=0, interactive=True),
    }
    return {f"lost history, {name}": LostHistoryModel(each) for name, each in configs.items()}


def local_commit_models() -> dict[str, LocalCommitModel]:
    """Return the models with an initiator that stores its own rows, by name."""
    commit = BranchSpec("local_commit", Kind.SAGA, "p.local_commit", b'""', ("a",), pivot=True)
    branches = (tcc("a"), commit)
    return {
        "a local commit": LocalCommitModel(Config(branches, faults=2, operator=True)),
        "lost history, a local commit": LostLocalCommitModel(Config(branches, faults=0)),
    }


def failing_pivot_models() -> dict[str, FailingPivotModel]:
    """Return the models with operators who decide in place of a pivot, by name."""
    after_reservation = Config((tcc("a"), pivot("p", "a"), saga("f", "p")), faults=1, pending=True)
    return {
        "a failing pivot": FailingPivotModel(Config((pivot("p"),), faults=1)),
        "a failing pivot, two faults": FailingPivotModel(Config((pivot("p"),), faults=2)),
        "a failing pivot, a reservation": FailingPivotModel(after_reservation),
    }


def payment_models(branches: int) -> dict[str, PaymentModel]:
    """Return the models of an order that is paid later, by name. 4 branches add a webhook."""
    wakes = branches - 2
    return {
        "a payment": PaymentModel(reserved_s=0, wakes=wakes),
        "a payment, a brief reservation": PaymentModel(reserved_s=8, wakes=wakes),
        "a payment, a reservation that allows its extension": PaymentModel(12, wakes=wakes),
    }


def restore_models() -> dict[str, RestoreModel]:
    """Return the models with a participant whose backup is restored, by name."""
    configs = {
        "one branch": Config((tcc("a"),), faults=1, pending=True),
        "in parallel": Config((tcc("a"), saga("b")), faults=0),
        "a message": Config((tcc("a"), message("c")), faults=0),
        "a pivot": Config((tcc("a"), pivot("p", "a"), saga("f", "p")), faults=0),
    }
    return {f"a restore, {name}": RestoreModel(each) for name, each in configs.items()}


def joined_calls_models() -> dict[str, JoinedCallsModel]:
    """Return the models of services that call services, by name."""
    # A run with a cold cache makes a further call first, which shifts the id of the other call.
    warm = (Call(STOCK),)
    cold = (Call(PRICES), Call(STOCK))
    cold_without_joining = (Call(CATALOG), Call(STOCK))
    swapping = ((Call(STOCK), Call(PRICES)), (Call(PRICES), Call(STOCK)))
    fallback = (Call(BANK, has_fallback=True),)
    chain = service("order", (Call(service("checkout", (Call(BANK),))),))
    shifting_chain = service("order", (Call(service("checkout", warm, cold_without_joining)),))
    guarded = service("checkout", (Call(STOCK, has_breaker=True),))
    models = {
        "equal runs": JoinedCallsModel(
            chain, runs=2, duplicates=1, has_gateways=False, must_confirm=True
        ),
        "shifted calls": JoinedCallsModel(
            service("order", warm, cold, cold_without_joining), runs=2
        ),
        "swapped calls": JoinedCallsModel(service("order", *swapping), runs=2),
        "a service that does not join": JoinedCallsModel(
            service("order", (Reserve("goods"), Call(OLD_BANK))), runs=2
        ),
        "lost responses": JoinedCallsModel(service("order", fallback), runs=2),
        "lost responses in a chain": JoinedCallsModel(
            service("order", (Call(service("checkout", fallback)),)), duplicates=1
        ),
        "a chain": JoinedCallsModel(chain, duplicates=1),
        "shifted calls in a chain": JoinedCallsModel(shifting_chain, duplicates=1),
        "repeated runs of a chain": JoinedCallsModel(shifting_chain, runs=2),
        "a breaker": JoinedCallsModel(
            service("order", (Reserve("goods"), Call(BANK, has_breaker=True))), runs=2, duplicates=1
        ),
        "a breaker in a chain": JoinedCallsModel(
            service("order", (Reserve("goods"), Call(guarded))), duplicates=1
        ),
        "an ignored status": JoinedCallsModel(
            service("order", (Call(BANK, ignores_status=True),)), runs=2, duplicates=1
        ),
    }
    return {f"joined calls, {name}": each for name, each in models.items()}


def ownership_models(branches: int) -> dict[str, OwnershipModel]:
    """Return the models of several coordinators, by name. The largest ones need 4 branches."""
    models = {
        "two coordinators": OwnershipModel(2),
        "a synchronous failover": OwnershipModel(2, Standby.SYNCHRONOUS, starts=1),
        "an asynchronous failover": OwnershipModel(2, Standby.ASYNCHRONOUS, starts=1),
    }
    if branches == 4:
        models["three coordinators"] = OwnershipModel(3)
        models["an asynchronous failover and two starts"] = OwnershipModel(2, Standby.ASYNCHRONOUS)
    return models
