"""All calls of a branch see the values that the request's class has generated for its Try."""

import itertools
import json
import threading
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from types import SimpleNamespace
from typing import Annotated
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
import trypact
from trypact import counter, statement
from trypact._call import Ok, Pending, Refused
from trypact.fence import ExternalFence, SqlAlchemyFence, sqlite_engine
from trypact.fence._inspection import InspectQuery

from tests.sdk.fence.counters import (
    DATABASES,
    FREE,
    MOVE,
    create,
    in_each_mode,
    instance,
    new_try,
    then,
)
from tests.sdk.fence.inventory import on
from tests.sdk.fence.stock import open_store
from tests.support.calls import answer_one, run_effect

NUMBERS = itertools.count(1)
# The clock stands still during a call, as a clock in whole seconds usually does.
CLOCK = SimpleNamespace(seconds=1_800_000_000)
Shard = Enum("Shard", "A B C D E F G")


def new_id():
    return UUID(int=next(NUMBERS))


def now():
    return datetime.fromtimestamp(CLOCK.seconds, UTC)


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal
    id: UUID = field(default_factory=new_id)


@dataclass
class Stamp:
    minute: int = field(default_factory=lambda: CLOCK.seconds // 60)


@dataclass
class Cart:
    lines: tuple[Line, ...]
    by_name: dict[str, Line | None]
    stamp: Stamp = field(default_factory=Stamp)
    tags: list[str] = field(default_factory=list)
    codes: list[UUID] = field(default_factory=lambda: [new_id(), new_id()])
    day: date = field(default_factory=lambda: now().date())
    shard: Shard = field(default_factory=lambda: Shard(next(NUMBERS) % 7 + 1))
    fee: Decimal = field(default_factory=lambda: Decimal(next(NUMBERS)) / 100)
    ignored: int = field(init=False, default_factory=NUMBERS.__next__)


@dataclass
class Hooked:
    card: str
    id: UUID | None = None
    replaced: int = 0
    expires: int = 0

    def __post_init__(self):
        self.id = self.id or new_id()
        self.replaced = next(NUMBERS)
        self.expires = self.expires or CLOCK.seconds + 900
        self.digits = self.card.replace(" ", "")
        self.lock = threading.Lock()


class Model(pydantic.BaseModel, frozen=True):
    line: Line
    created: datetime = pydantic.Field(default_factory=now, alias="createdAt")
    wait: timedelta = pydantic.Field(default_factory=lambda: timedelta(seconds=next(NUMBERS)))
    token: Annotated[str, pydantic.AfterValidator(lambda text: text or new_id().hex)]
    _nonce: bytes = pydantic.PrivateAttr(default_factory=lambda: new_id().bytes)


class Open(pydantic.BaseModel, extra="allow"):
    @pydantic.model_validator(mode="before")
    @classmethod
    def add_id(cls, sent):
        return {"id": new_id().hex} | sent


@attrs.frozen
class Attributes:
    id: UUID = attrs.field(factory=new_id)


class Struct(msgspec.Struct, frozen=True, rename="camel"):
    inner: list[Attributes]
    hold_id: UUID = msgspec.field(default_factory=new_id)


DETAILS = "SELECT details FROM trypact_fence WHERE xid <> '' ORDER BY details"
LINE = {"price": "19.90"}
REQUESTS = {
    "dataclass": (Cart, {"lines": [LINE, LINE], "by_name": {"a": LINE, "b": None}, "ignored": 0}),
    "hook": (Hooked, {"card": "4111 1111 1111 1111", "replaced": 0}),
    "pydantic": (Model, {"line": LINE, "token": ""}),
    "extra fields": (list[Open], [{"note": "a"}]),
    "msgspec and attrs": (Struct, {"inner": [{}, {}]}),
    "list of a union": (list[int | Line], [1, LINE]),
}


@pytest.fixture
def fence(tmp_path):
    fence = SqlAlchemyFence(engine := sqlite_engine(tmp_path / "fence.db"))
    fence.create_tables()
    yield fence
    engine.dispose()


def recording(fence, request, *results, is_batch=False):
    """Return a participant whose handlers return these results and then None, and its requests."""
    seen, results = [], iter(results)

    def handle(call, handle):
        seen.append(call.request)
        CLOCK.seconds += 86_400
        return next(results, None)

    def handle_all(calls, connection):
        return [handle(call, connection) for call in calls]

    handler = trypact.batch_handler(handle_all) if is_batch else handle
    participant = trypact.Participant("inventory", fence=fence)
    action = SimpleNamespace(try_=handler, confirm=handler, cancel=handler)
    participant.tcc(MOVE, request=request, handler=action)
    return participant, seen


@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize("is_batch", [False, True])
def test_confirm_and_cancel_see_the_request_of_their_try(fence, name, is_batch):
    request, payload = REQUESTS[name]
    participant, seen = recording(fence, request, is_batch=is_batch)

    for end in "confirm", "cancel":
        tries = [new_try(MOVE, payload) for _ in range(1 + is_batch)]
        for calls in tries, [then(end, each) for each in tries]:
            answers = participant.runner.answer_calls(calls, is_batch=is_batch)
            assert answers == [Ok()] * len(calls)
        assert seen[: len(tries)] == seen[len(tries) :]
        assert seen[0] != seen[1] or not is_batch
        assert getattr(seen[-1], "model_fields_set", None) in (None, {"line", "token"})
        seen.clear()


@pytest.mark.parametrize("store", [*DATABASES, "redis", "mongodb"])
def test_generated_values_survive_pending_operations(request, tmp_path, store):
    opened = open_store(store, request, tmp_path)
    request.addfinalizer(opened.close)
    fence = opened.fence
    injected = 'NO","generated":"{}'

    def complete(call, refusal=None):
        result = trypact.Refuse(refusal) if refusal else b""
        run_effect(fence, call.xid, call.branch_id, call.operation, lambda handle: result)

    participant, seen = recording(fence, Line, trypact.PENDING, trypact.PENDING)
    tried = new_try(MOVE, LINE)
    assert answer_one(participant, tried) == Pending()
    complete(tried)
    assert answer_one(participant, then("confirm", tried)) == Pending()
    complete(then("confirm", tried), injected)
    assert answer_one(participant, then("confirm", tried)) == Ok()
    assert seen == [seen[0]] * 3

    participant, seen = recording(fence, Line, trypact.PENDING)
    tried = new_try(MOVE, LINE)
    assert answer_one(participant, tried) == Pending()
    complete(tried, injected)
    assert answer_one(participant, tried) == Refused(injected)
    assert answer_one(participant, then("cancel", tried)) == Ok()
    assert seen == [seen[0]] * 2


@pytest.mark.parametrize("no_cancel", [False, True])
def test_external_fence_gives_each_run_the_values_of_the_first(fence, no_cancel):
    participant, seen = recording(ExternalFence(fence), Line, *[trypact.PENDING] * 3)
    tried = new_try(MOVE, LINE)._replace(no_cancel=no_cancel)
    last = tried if no_cancel else then("cancel", tried)

    answers = [answer_one(participant, call) for call in (tried, tried, last, last)]

    assert answers == [Pending()] * 3 + [Ok()]
    assert seen == [seen[0]] * 4


@pytest.mark.parametrize("store", [*DATABASES, "redis", "mongodb"])
def test_external_pivot_keeps_its_values_until_its_try_ends(request, tmp_path, store):
    opened = open_store(store, request, tmp_path)
    request.addfinalizer(opened.close)
    fence = ExternalFence(opened.fence)
    for ending in ("result", "completion"):
        participant, seen = recording(fence, Line, trypact.PENDING, trypact.PENDING)
        tried = new_try(MOVE, LINE)._replace(no_cancel=True)
        assert [answer_one(participant, tried) for _ in range(2)] == [Pending()] * 2
        listed = fence.inspect(InspectQuery("inventory", (), 0, "")).rows
        assert [row.branch_id for row in listed if row.xid == tried.xid] == [tried.branch_id]

        if ending == "result":
            assert answer_one(participant, tried) == Ok()
        else:
            run_effect(fence, tried.xid, tried.branch_id, "try", lambda handle: b"")

        assert seen == [seen[0]] * len(seen)
        with fence.store.begin() as transaction:
            assert transaction.claim([tried], fence.now())[0].row.generated == ""


@dataclass
class AnyRow:
    n: int
    id: int = field(default_factory=lambda: CLOCK.seconds % 2 + 1)


def moving(free, held):
    sql = f"UPDATE purse SET free = free + {free} * :n, held = held + {held} * :n WHERE id = :id"
    return statement(sql)


@on(DATABASES)
@pytest.mark.parametrize("kind", ["statement", "counter"])
def test_sql_action_cancels_the_row_that_its_try_has_changed(inventory, kind):
    create(inventory, 100, 100)
    statements = SimpleNamespace(try_=moving(-1, 1), confirm=moving(0, -1), cancel=moving(1, -1))
    handler = counter.take("purse", **FREE) if kind == "counter" else statements

    for send in in_each_mode(instance(inventory, handler, AnyRow)):
        tries = [new_try(MOVE, {"n": 10}) for _ in range(2)]
        assert send(tries) == [Ok()] * 2
        CLOCK.seconds += 1
        assert send([then("cancel", each) for each in tries]) == [Ok()] * 2
        assert inventory.sql("SELECT free, held FROM purse") == [(100, 0)] * 2


@on(["sqlite"])
def test_fence_keeps_neither_sent_nor_constant_nor_derived_values(inventory):
    @dataclass
    class Usual:
        line: Line
        count: int = 1
        tags: list[str] = field(default_factory=list)

    for request, payload in (Usual, {"line": LINE | {"id": str(new_id())}}), REQUESTS["hook"]:
        answer_one(recording(inventory.fence, request)[0], new_try(MOVE, payload))

    (usual,), (hooked,) = inventory.sql(DETAILS)
    assert usual is None
    assert json.loads(json.loads(hooked)["generated"]).keys() == {"id", "replaced", "expires"}


def test_branch_finishes_when_a_deploy_changes_its_generated_fields(fence):
    @dataclass
    class Plain:
        price: Decimal

    for old, new in (Plain, Line), (Line, Plain):
        tried = new_try(MOVE, LINE)
        assert answer_one(recording(fence, old)[0], tried) == Ok()
        assert answer_one(recording(fence, new)[0], then("cancel", tried)) == Ok()


def test_generated_mapping_keeps_its_type(fence):
    @dataclass
    class Tally:
        counts: dict[str, int] = field(default_factory=lambda: Counter(a=next(NUMBERS)))

    participant, seen = recording(fence, Tally)
    answer_one(participant, tried := new_try(MOVE, {}))
    answer_one(participant, then("cancel", tried))

    assert repr(seen[0]) == repr(seen[1])


def test_class_that_only_checks_its_values_is_decoded_once(fence):
    checked = []

    @dataclass
    class Checked:
        at: datetime
        price: Decimal

        def __post_init__(self):
            checked.append(self)

    payload = {"at": "2027-03-01T09:00:00Z", "price": 19.9}
    assert answer_one(recording(fence, Checked)[0], new_try(MOVE, payload)) == Ok()
    assert len(checked) == 1


@on(["sqlite"])
def test_fence_keeps_no_derived_document_that_mentions_a_date(inventory):
    @dataclass
    class Letter:
        text: str

        def __post_init__(self):
            self.capitals = self.text.upper()

    letter = new_try(MOVE, {"text": "Paid on 2027-03-01. " * 10})
    assert answer_one(recording(inventory.fence, Letter)[0], letter) == Ok()
    assert inventory.sql(DETAILS) == [(None,)]


def test_values_that_may_be_constant_do_not_exceed_the_limit(fence):
    @dataclass
    class Stay:
        arrival: date
        discount: Decimal = field(default_factory=lambda: Decimal("0.00"))

        def __post_init__(self):
            self.due = self.arrival + timedelta(days=30)

    @dataclass
    class Tour:
        stays: list[Stay]
        stamp: Stamp = field(default_factory=Stamp)
        id: UUID = field(default_factory=new_id)

    participant, seen = recording(fence, Tour)
    tried = new_try(MOVE, {"stays": [{"arrival": "2027-03-01"}] * 2500})

    assert answer_one(participant, tried) == Ok()
    assert answer_one(participant, then("cancel", tried)) == Ok()
    assert seen[0] == seen[1]


@on(DATABASES)
@pytest.mark.parametrize("is_external", [False, True])
def test_only_mysql_fails_a_try_with_thousands_of_generated_values(inventory, is_external):
    fence = ExternalFence(inventory.fence) if is_external else inventory.fence
    participant, seen = recording(fence, list[Line])

    assert answer_one(participant, new_try(MOVE, [LINE] * 1000)) == Ok()
    answer = answer_one(participant, large := new_try(MOVE, [LINE] * 3000))

    if inventory.fence.dialect in ("mysql", "mariadb"):
        assert answer.failed
        assert "must be at most 61440 bytes" in answer.reason
        assert len(seen) == 1
    else:
        assert answer == answer_one(participant, then("cancel", large)) == Ok()
        assert seen[1] == seen[2]


def test_generated_keys_of_a_dictionary_are_restored(fence):
    @dataclass
    class Indexed:
        lines: list[Line]
        seats: dict[UUID, int] = field(default_factory=lambda: {new_id(): next(NUMBERS)})
        opened: dict[date, int] = field(default_factory=lambda: {now().date(): 1})

        def __post_init__(self):
            self.by_id = {line.id: line for line in self.lines}
            self.by_pair = {(line.id, 1): line.price for line in self.lines}

    participant, seen = recording(fence, Indexed)
    assert answer_one(participant, tried := new_try(MOVE, {"lines": [LINE] * 2})) == Ok()
    CLOCK.seconds += 86_400
    assert answer_one(participant, then("cancel", tried)) == Ok()

    assert vars(seen[0]) == vars(seen[1])
