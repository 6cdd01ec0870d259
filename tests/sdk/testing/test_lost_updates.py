"""The conformance suite finds lost updates and rounded amounts, and passes correct handlers."""

from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

import pytest
import trypact
from sqlalchemy import Connection, Engine, text
from trypact.fence import SqlAlchemyFence, postgresql_engine
from trypact.testing import NotConformant, conformance


@dataclass
class Cents:
    amount: Annotated[Decimal, trypact.Places(2)]


@dataclass
class TooPrecise:
    amount: Annotated[Decimal, trypact.Places(4)]


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = postgresql_engine(postgres_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE account (free NUMERIC(12, 2), spent NUMERIC(12, 2))"))
        connection.execute(text("INSERT INTO account VALUES (1000, 0)"))
    yield engine
    engine.dispose()


async def failed_cases(engine: Engine, verb: str, request: type, unlocked: str) -> tuple[str, ...]:
    """Run the suite on handlers that read and write a row. One operation does not lock it."""

    def change(call: trypact.Call[Cents], connection: Connection) -> None:
        column = "free" if call.operation in ("try", "cancel") else "spent"
        lock = "" if call.operation == unlocked else "FOR UPDATE"
        old = connection.execute(text(f"SELECT {column} FROM account {lock}")).scalar_one()
        new = old + call.request.amount * (-1 if call.operation == "try" else 1)
        connection.execute(text(f"UPDATE account SET {column} = :new"), {"new": new})

    def probe() -> object:
        with engine.connect() as connection:
            return connection.execute(text("SELECT * FROM account")).all()

    change.__annotations__["call"] = trypact.Call[request]  # type: ignore[valid-type]
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    wallet = trypact.Participant("wallet", fence=fence)
    handlers = dict.fromkeys(("try_", "confirm", "cancel"), staticmethod(change))
    wallet.tcc("debit", handler=type("Debit", (), handlers))
    wallet.message("book")(change)
    waived = ["refused-payload", "restart"]
    try:
        await conformance(wallet, f"wallet.{verb}", {"amount": 1}, probe=probe, waive=waived)
    except NotConformant as error:
        return error.report.failed
    return ()


@pytest.mark.parametrize(
    ("verb", "request_type", "unlocked", "failing"),
    [
        ("debit", Cents, "try", ("lost-update-in-try",)),
        ("debit", Cents, "cancel", ("lost-update-in-cancel",)),
        ("debit", Cents, "confirm", ("lost-update-in-confirm",)),
        ("book", Cents, "deliver", ("lost-update-in-delivery",)),
        ("debit", TooPrecise, "", ("decimal-places",)),
        ("book", TooPrecise, "", ("decimal-places",)),
    ],
)
async def test_conformance_fails_only_the_case_of_the_faulty_handler(
    engine: Engine, verb: str, request_type: type, unlocked: str, failing: tuple[str, ...]
) -> None:
    assert await failed_cases(engine, verb, request_type, unlocked) == failing
