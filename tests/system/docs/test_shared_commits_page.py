"""The example of the guide "Shared commits for functions", and the warning that it shows."""

from dataclasses import dataclass
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection, text
from trypact._call import IncomingCall, Ok, Refused
from trypact.fence import SqlAlchemyFence, postgresql_engine

from tests.sdk.fence.marked import remove_time_limits
from tests.support.calls import answer_many
from tests.support.pages import sections

PAGE = sections("docs/how-to/shared-commits.md")


def debit(xid: str, operation: str, cents: int) -> IncomingCall:
    call = IncomingCall(xid, "b", "bank.debit", trypact.Kind.SAGA, trypact.Operation(operation))
    return call._replace(payload=b'{"account": 1, "cents": %d}' % cents)


def test_example_undoes_only_the_refused_call_and_a_setting_logs_the_shown_warning(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    remove_time_limits(monkeypatch)
    table, example = PAGE[""]
    (warning,) = PAGE["Handlers that cannot share"]
    engine = postgresql_engine(postgres_url)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"{table.text}; INSERT INTO account VALUES (1, 100)")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    bank = trypact.Participant("bank", fence=fence)
    names: dict[str, Any] = {"__name__": __name__, "bank": bank, "trypact": trypact, "text": text}
    names |= {"dataclass": dataclass, "Connection": Connection}
    exec(example.text, names)

    first = answer_many(bank, [debit("a", "try", 60), debit("b", "try", 50), debit("c", "try", 30)])
    second = answer_many(bank, [debit("a", "cancel", 60), debit("d", "try", -5)])
    names["text"] = lambda sql: text("SET LOCAL app.tenant = 'north'")
    answer_many(bank, [debit("e", "try", 1), debit("f", "try", 1)])

    assert first == [Ok(), Refused("no_money"), Ok()]
    assert second == [Ok(), Refused("invalid_amount")]
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT cents FROM account")) == 70
    assert caplog.messages == [warning.text.strip()]
    engine.dispose()
