"""Reads values.toml, and checks that each of its values arrives as it was sent, or fails its Try.

A service under test has an action `store_TYPE` for each type, whose payload has a `value` and the
name of a `table`. Its Try inserts the value, and returns it as the driver reads it from the column.
Its Confirm inserts that result. The Try of `store_result` only returns the value itself.
"""

import asyncio
import json
import secrets
import tomllib
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import aiohttp
import sqlalchemy as sa
import trypact
from trypact.fence import postgresql_engine, sqlite_engine

from tests.support.waiting import SECONDS_MAX

ARRIVES, FAILS, INVALID = VERDICTS = ("arrives", "fails", "invalid")
PROCESS_ZONE, DEFAULT_ZONE = "America/Chicago", "+08:00"
# The servers of MySQL run in the time of Berlin, and have no names for zones.
ZONES = {
    DEFAULT_ZONE: {"postgresql": "Asia/Shanghai", "mysql": "+08:00"},
    "UTC": {"postgresql": "UTC", "mysql": "+00:00"},
    "Berlin": {"postgresql": "Europe/Berlin", "mysql": "SYSTEM"},
}
TYPES: dict[str, Any] = {
    "decimal": Decimal,
    "integer": int,
    "optional": int | None,
    "float": float,
    "boolean": bool,
    "string": str,
    "uuid": UUID,
    "date": date,
    "instant": datetime,
    "local": datetime,
    "result": Any,
}
_TRANSACTIONS_AT_ONCE = 3


@dataclass(frozen=True)
class Entry:
    """An entry of the table, for one kind of database."""

    table: str
    type: str
    column: str
    zone: str
    places: int | None


class Case(NamedTuple):
    entry: Entry
    text: str
    verdict: str

    @property
    def payload(self) -> str:
        value = self.text and f', "value": {self.text}'
        return f'{{"table": "{self.entry.table}"{value}}}'

    def __str__(self) -> str:
        return f"{self.entry.type} {self.text} in {self.entry.column}, zone {self.entry.zone}"

    def has_arrived_as(self, found: Any) -> bool:
        """Whether a value of a row or of JSON is the one sent. It uses no codec under test."""
        sent = json.loads(self.text or "null", parse_float=str)
        if self.entry.type == "result":
            return bool(json.loads(found, parse_float=str) == sent)
        if sent is None or found is None:
            return sent is found
        return bool(self._read(str(found)) == self._read(str(sent)))

    def _read(self, text: str) -> object:
        match self.entry.type:
            case "instant" | "local":
                # The observer reads in UTC.
                time = datetime.fromisoformat(text)
                return time.replace(tzinfo=time.tzinfo or UTC)
            case "date":
                return datetime.fromisoformat(text).replace(tzinfo=None)
            case "boolean":
                return {"True": True, "1": True, "False": False, "0": False}[text]
            case "optional":
                return int(text)
        return TYPES[self.entry.type](text)

    def has_scale_of(self, found: object) -> bool:
        """Whether a decimal has kept its trailing zeros, if its column does so."""
        if self.entry.column != "NUMERIC":
            return True
        exponent = int(Decimal(self.text.strip('"')).as_tuple().exponent)
        return Decimal(str(found)).as_tuple().exponent == min(exponent, 0)


def cases_on(database: str) -> list[Case]:
    """Return the cases for "postgresql", "mysql" or "sqlite"."""
    rows = tomllib.loads(Path(__file__).with_name("values.toml").read_text())["entry"]
    cases = []
    for number, row in enumerate(rows):
        column = row["column"] if isinstance(row["column"], str) else row["column"].get(database)
        if column:
            zone = row.get("zone", DEFAULT_ZONE)
            entry = Entry(f"seen_{number}", row["type"], column, zone, row.get("places"))
            cases += [Case(entry, text, one) for one in VERDICTS for text in row.get(one, ())]
    return cases


def cases_for_handlers(url: str, unchecked: Collection[str] = ()) -> list[Case]:
    """Return the cases for handlers that call their driver themselves.

    Args:
        url: their database.
        unchecked: the types that a language lacks, so that its handlers receive any value.
    """
    return [
        case
        for case in cases_on(database_of(url))
        if case.entry.zone == DEFAULT_ZONE
        if case.verdict == ARRIVES or (case.verdict == INVALID and case.entry.type not in unchecked)
    ]


def dataclass_of(type_: str) -> type:
    """Return the request type of the action `store_TYPE`."""
    default = (None,) if type_ == "optional" else ()
    fields: Any = [("table", str), ("value", TYPES[type_], *default)]
    return make_dataclass("Field", fields)


# ---------------------------------------------------------------- databases


def database_of(url: str) -> str:
    return url.partition(":")[0]


def engine_of(url: str) -> sa.Engine:
    """Return an engine whose sessions on MySQL are in UTC, as the guide on payloads advises."""
    if url.startswith("postgresql"):
        return postgresql_engine(url)
    if url.startswith("sqlite"):
        return sqlite_engine(url)
    in_utc = {"init_command": "SET time_zone = '+00:00'"}
    return sa.create_engine(sa.make_url(url).set(drivername="mysql+pymysql"), connect_args=in_utc)


def run_sql(url: str, statements: Iterable[str]) -> list[Any]:
    """Return the rows of all statements."""
    engine, rows = engine_of(url), list[Any]()
    with engine.begin() as connection:
        for statement in statements:
            result = connection.exec_driver_sql(statement)
            rows += result if result.returns_rows else ()
    engine.dispose()
    return rows


def create_tables(url: str, cases: Iterable[Case]) -> None:
    options = " CHARACTER SET utf8mb4" if url.startswith("mysql") else ""
    run_sql(
        url,
        (
            f"CREATE TABLE {entry.table} (xid TEXT, operation TEXT, value {entry.column}){options}"
            for entry in {case.entry for case in cases}
        ),
    )


def stored_values(url: str, cases: Iterable[Case]) -> dict[str, dict[str, Any]]:
    """Return for each xid the values that its operations have inserted."""
    stored: dict[str, dict[str, Any]] = {}
    queries = {f"SELECT * FROM {case.entry.table}" for case in cases}
    for xid, operation, value in run_sql(url, queries):
        stored.setdefault(xid, {})[operation] = value
    return stored


# ---------------------------------------------------------------- services


class Fronts(NamedTuple):
    grpc: str
    http: str


class _Answer(NamedTuple):
    case: Case
    xid: str
    # Why the Try has failed, or "".
    reason: str
    # The result as the initiator has received it, with the text of each fraction.
    result: Any = None


async def check_values(
    fronts: Fronts, participant: str, url: str, cases: list[Case], *, keeps_scale: bool = True
) -> None:
    """Send each case through both fronts, and compare its result and its rows with the payload."""
    create_tables(url, cases)
    answers = await _send(fronts, participant, cases)
    stored = stored_values(url, cases)
    wrong = [
        f"{answer.case}: {answer[1:]}, stored as {rows}"
        for answer in answers
        if not _is_right(answer, rows := stored.get(answer.xid, {}), keeps_scale)
    ]
    assert not wrong, "\n".join(wrong)


def _is_right(answer: _Answer, rows: dict[str, Any], keeps_scale: bool) -> bool:
    case, is_result = answer.case, answer.case.entry.type == "result"
    if case.verdict != ARRIVES:
        return not rows and answer.reason.startswith("" if is_result else "invalid payload")
    if answer.reason or "confirm" not in rows:
        return False
    returned = json.dumps(answer.result) if is_result else answer.result.get("value")
    return all(
        case.has_arrived_as(found) and (not keeps_scale or case.has_scale_of(found))
        for found in (returned, *rows.values())
    )


async def _send(fronts: Fronts, participant: str, cases: list[Case]) -> list[_Answer]:
    async def over_grpc(case: Case, xid: str, action: str) -> _Answer:
        branch = trypact.tcc(action, case.payload.encode(), id="store")
        try:
            outcome = await client.execute("values", [branch], xid=xid)
        except trypact.TransactionFailed as error:
            return _Answer(case, xid, error.outcome.branch("store").reason)
        result = json.loads(outcome.result("store", bytes) or "null", parse_float=str)
        return _Answer(case, xid, "", result)

    async def over_http(case: Case, xid: str, action: str) -> _Answer:
        branch = f'{{"action": "{action}", "payload": {case.payload}}}'
        body = f'{{"name": "values", "branches": [{branch}]}}'
        while True:
            async with http.put(f"/v1/transactions/{xid}", data=body) as response:
                answer = json.loads(await response.text(), parse_float=str)
            if response.status != 202:
                (stored,) = answer.get("transaction", answer)["branches"]
                return _Answer(case, xid, stored["reason"] or "", stored["result"])

    async def run(send: Callable[[Case, str, str], Awaitable[_Answer]], case: Case) -> _Answer:
        xid = f"{send.__name__}-{secrets.token_hex(8)}"
        async with turns:
            return await send(case, xid, f"{participant}.store_{case.entry.type}")

    turns = asyncio.Semaphore(_TRANSACTIONS_AT_ONCE)
    async with (
        asyncio.timeout(8 * SECONDS_MAX),
        trypact.Client(fronts.grpc) as client,
        aiohttp.ClientSession(fronts.http, headers={"content-type": "application/json"}) as http,
    ):
        runs = [run(send, case) for case in cases for send in (over_grpc, over_http)]
        return await asyncio.gather(*runs)
