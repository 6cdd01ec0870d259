"""Statements, files and Python's codecs keep each value of values.toml, or fail its Try."""

import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import msgspec
import pydantic
import pytest
import sqlalchemy as sa
import trypact
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, timestamp_pb2
from trypact._call import IncomingCall, Ok, Refused
from trypact._enums import Kind, Operation
from trypact._statements.from_file import load
from trypact.fence import SqlAlchemyFence

from tests.sdk.languages.values import (
    ARRIVES,
    PROCESS_ZONE,
    TYPES,
    ZONES,
    Case,
    Entry,
    cases_on,
    create_tables,
    database_of,
    dataclass_of,
    engine_of,
    stored_values,
)
from tests.support.calls import answer_one

pytestmark = pytest.mark.long

SERVERS = ["sqlite", "postgres", "mariadb", "mysql"]
IN_FILES = {"optional": "integer?", "instant": "datetime", "local": "datetime"}
IN_PROTOBUF = {"integer": "INT64", "float": "DOUBLE", "boolean": "BOOL", "instant": "MESSAGE"}


@pytest.fixture(autouse=True)
def process_zone() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", PROCESS_ZONE)
        time.tzset()
        yield
    time.tzset()


@pytest.fixture
def url(server: str, request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if server == "sqlite":
        return f"sqlite:///{tmp_path}/values.db"
    return str(request.getfixturevalue(f"{server}_url"))


def in_zone(url: str, zone: str) -> str:
    name = ZONES[zone].get(database_of(url))
    if url.startswith("mysql"):
        return f"{url}?init_command=" + quote(f"SET time_zone = '{name}'")
    return f"{url}?options=" + quote(f"-c timezone={name}") if name else url


def insert(entry: Entry, operation: str, parameter: str) -> str:
    return f"INSERT INTO {entry.table} VALUES (:xid, '{operation}', :{parameter})"


@cache
def protobuf_message(type_: str) -> Any:
    pool, name = descriptor_pool.Default(), f"values_{type_}"
    file = descriptor_pb2.FileDescriptorProto(name=f"{name}.proto", package=name)
    file.dependency.append(timestamp_pb2.DESCRIPTOR.name)
    fields = file.message_type.add(name="Field").field
    field = fields.add(name="value", number=1, type=f"TYPE_{IN_PROTOBUF[type_]}")
    if type_ == "instant":
        field.type_name = ".google.protobuf.Timestamp"
    added = pool.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(added.message_types_by_name["Field"])


def model_of(codec: str, type_: str) -> Any:
    field: Any = ("value", TYPES[type_], *([None] if type_ == "optional" else []))
    match codec:
        case "msgspec":
            return msgspec.defstruct("Field", [field])
        case "pydantic":
            return pydantic.create_model("Field", value=(*field[1:], ...)[:2])
        case "protobuf":
            return protobuf_message(type_)
    return dataclass_of(type_)


def check(url: str, participants: dict[str, Any], cases: list[Case], operations: set[str]) -> None:
    """Run the Try of each case in the participant of its zone, and the Cancel of each success."""
    answers: dict[str, list[object]] = {}
    for number, case in enumerate(cases):
        action, payload = f"values.{case.entry.table}", case.payload.encode()
        answered = answers[f"x{number}"] = []
        for operation in (Operation.TRY, Operation.CANCEL):
            call = IncomingCall(f"x{number}", "b", action, Kind.SAGA, operation, payload=payload)
            try:
                answered.append(answer_one(participants[case.entry.zone], call))
            except Exception as error:
                answered.append(error)
            if not isinstance(answered[0], Ok):
                break
    stored, wrong = stored_values(url, cases), []
    for case, (xid, answered) in zip(cases, answers.items(), strict=True):
        rows = stored.get(xid, {})
        if case.verdict == ARRIVES:
            is_right = set(rows) == operations and all(map(case.has_arrived_as, rows.values()))
        else:
            is_right = not rows and isinstance(answered[0], Refused) and answered[0].failed
        if not is_right:
            wrong.append(f"{case}: {answered}, stored as {rows}")
    assert not wrong, "\n".join(wrong)


@pytest.mark.one_case
@pytest.mark.parametrize("codec", ["dataclass", "msgspec", "pydantic", "protobuf"])
@pytest.mark.parametrize("server", SERVERS)
def test_cancel_stores_each_value_of_a_result_unless_its_try_has_failed(
    codec: str, url: str
) -> None:
    """Only the Cancel is a statement, so the Try has to foresee each of its errors."""
    cases = [case for case in cases_on(database_of(url)) if case.entry.type != "result"]
    if codec == "protobuf":
        # All its fields are optional, and a Timestamp keeps no offset.
        cases = [case for case in cases if case.entry.type in IN_PROTOBUF]
        cases = [case for case in cases if case.text not in ("", "null")]
        cases = [case for case in cases if case.verdict == ARRIVES or "+08:00" not in case.text]
    create_tables(url, cases)
    participants, engines = {}, []
    for zone in ZONES:
        zoned = sa.make_url(in_zone(url, zone)).set(drivername="mysql+pymysql")
        is_mysql = url.startswith("mysql")
        engines.append(sa.create_engine(zoned) if is_mysql else engine_of(in_zone(url, zone)))
        (fence := SqlAlchemyFence(engines[-1])).create_tables()
        participants[zone] = trypact.Participant("values", fence=fence)
    for entry in {case.entry for case in cases}:
        # protobuf omits a zero from a result.
        name = "value" if codec == "protobuf" else "try_value"
        places = {} if entry.places is None else {name: entry.places}
        cancel = trypact.statement(insert(entry, "cancel", name), places=places)
        step = SimpleNamespace(try_=lambda call, connection: call.request, cancel=cancel)
        participants[entry.zone].saga(entry.table, request=model_of(codec, entry.type))(step)

    check(url, participants, cases, {"cancel"})
    for engine in engines:
        engine.dispose()


@pytest.mark.parametrize("server", SERVERS)
def test_file_stores_each_value_unless_its_try_has_failed(
    server: str, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Cancel stores the column that the Try has returned; on MySQL, the payload."""
    cases = cases_on(database_of(url))
    cases = [case for case in cases if case.entry.type not in ("result", "float")]
    create_tables(url, cases)
    returning, name = ("", "value") if server == "mysql" else (" RETURNING value", "try_value")
    files = dict.fromkeys(ZONES, 'name = "values"\n')
    for entry in {case.entry for case in cases}:
        type_ = IN_FILES.get(entry.type, entry.type) + (f"({entry.places})" if entry.places else "")
        files[entry.zone] += f"""[saga.{entry.table}]
            request = {{ table = "string", value = "{type_}" }}
            {returning and f'result.value = "{type_}"'}
            try.sql = "{insert(entry, "try", "value")}{returning}"
            cancel.sql = "{insert(entry, "cancel", name)}"
        """
    participants: dict[str, Any] = {}
    for zone in {case.entry.zone for case in cases}:
        (path := tmp_path / "values.toml").write_text(files[zone])
        monkeypatch.setenv("TRYPACT_DATABASE", in_zone(url, zone))
        participants[zone] = load(path, creates_fence=True)

    check(url, participants, cases, {"try", "cancel"})
    for participant in participants.values():
        participant.fence.database.engine.dispose()
