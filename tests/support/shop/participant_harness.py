"""Calls a participant with its database and fence in process."""

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, delete, insert, select
from trypact import Decision, Kind, Operation, Participant, RetryLater
from trypact._call import Answer, IncomingCall, Ok, Refused
from trypact.fence import Fence, SqlAlchemyFence
from trypact.payload import encode
from trypact_shop.runtime.persistence.database import open_database

from tests.support.calls import answer_many, answer_one

# Timestamps and counters, which comparisons ignore.
_INCIDENTAL = {"update_time", "create_time", "version"}


class ParticipantHarness:
    """One participant on one database."""

    def __init__(
        self, url: str, tables: MetaData, participant: Callable[[Fence], Participant]
    ) -> None:
        self.tables = tables
        self.engine: Engine = open_database(url, tables)
        fence = SqlAlchemyFence(self.engine)
        fence.create_tables()
        self._all = [fence.table, *reversed(tables.sorted_tables)]
        self.participant = participant(fence)

    def clear(self) -> None:
        """Delete all rows."""
        with self.engine.begin() as connection:
            for table in self._all:
                connection.execute(delete(table))

    def close(self) -> None:
        self.engine.dispose()

    def insert(self, table: str, **values: Any) -> None:
        """Insert a row of test data."""
        with self.engine.begin() as connection:
            connection.execute(insert(self.tables.tables[table]).values(values))

    def rows(self, *tables: str) -> dict[str, list[dict[str, Any]]]:
        """The rows of all tables, or of these."""
        with self.engine.begin() as connection:
            return {
                name: [
                    {key: row[key] for key in row if key not in _INCIDENTAL}
                    for row in connection.execute(
                        select(table).order_by(*table.primary_key.columns)
                    ).mappings()
                ]
                for name, table in sorted(self.tables.tables.items())
                if not tables or name in tables
            }

    def one(self, table: str) -> dict[str, Any]:
        """The only row of a table."""
        (row,) = self.rows(table)[table]
        return row

    def call(
        self,
        operation: str,
        verb: str,
        request: Any,
        xid: str = "x1",
        kind: Kind = Kind.TCC,
        decision: Decision = Decision.UNDECIDED,
    ) -> Answer:
        """Call one operation of a branch, as the coordinator does."""
        return answer_one(
            self.participant, self._incoming_call(operation, verb, request, xid, kind, decision)
        )

    def call_batch(
        self, operation: str, verb: str, requests: dict[str, Any], kind: Kind = Kind.TCC
    ) -> dict[str, Any]:
        """Call one operation of many branches in one batch; requests and answers by xid."""
        arrived = [
            self._incoming_call(operation, verb, requests[xid], xid, kind) for xid in requests
        ]
        return dict(zip(requests, answer_many(self.participant, arrived), strict=True))

    def _incoming_call(
        self,
        operation: str,
        verb: str,
        request: Any,
        xid: str,
        kind: Kind = Kind.TCC,
        decision: Decision = Decision.UNDECIDED,
    ) -> IncomingCall:
        action = f"{self.participant.name}.{verb}"
        call = IncomingCall(xid, "b1", action, kind, Operation(operation))
        return call._replace(payload=encode(request), decision=decision)

    def result_of(self, operation: str, verb: str, request: Any, xid: str = "x1") -> bytes:
        """Return the result of a call that must succeed."""
        answer = self.call(operation, verb, request, xid)
        assert isinstance(answer, Ok), answer
        return answer.result

    def refusal_of(self, operation: str, verb: str, request: Any, xid: str = "x1") -> str:
        """Return the reason of a call that must be refused."""
        answer = self.call(operation, verb, request, xid)
        assert isinstance(answer, Refused), answer
        return answer.reason

    def retry_reason_of(self, operation: str, verb: str, request: Any, xid: str = "x1") -> str:
        """Return the reason of a call that must be retried later."""
        with pytest.raises(RetryLater) as raised:
            self.call(operation, verb, request, xid)
        return raised.value.reason

    def confirm(self, verb: str, request: Any, xid: str) -> None:
        """Try and Confirm."""
        self.result_of("try", verb, request, xid)
        self.result_of("confirm", verb, request, xid)
