"""The decorators of `Participant` with functions, async handlers, request types and topics."""

import asyncio
import functools
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trypact
from trypact import Action, Call, instrumentation
from trypact._call import IncomingCall, Ok, Refused
from trypact._concurrency.clock import now_us
from trypact._enums import Kind, Operation
from trypact._participant.calls.coordinator_clock import CoordinatorClock
from trypact._participant.calls.scheduler import Scheduler
from trypact._participant.grpc.server import ParticipantServicer
from trypact._participant.registration import registration_request
from trypact.errors import ParticipantError
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.v1 import participant_pb2

from tests.support.calls import NoFence, answer_async, answer_one


@dataclass
class Reserve:
    sku: str


@dataclass
class Other:
    sku: str


RESERVE = Action("shop.reserve", request=Reserve, result=int)
TRY, CONFIRM, CANCEL, DELIVER = Operation


@pytest.fixture
def shop(tmp_path: Path) -> trypact.Participant:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "f.db"))
    fence.create_tables()
    return trypact.Participant("shop", fence=fence)


@pytest.fixture
def async_shop() -> trypact.Participant:
    return trypact.Participant("shop", fence=NoFence(is_async=True))


def incoming(
    operation: Operation = TRY,
    kind: Kind = Kind.TCC,
    payload: bytes = b'{"sku":"a"}',
    xid: str = "x",
) -> IncomingCall:
    return IncomingCall(xid, "b", "shop.reserve", kind, operation, payload=payload)


# ---------------------------------------------------------------- functions


@pytest.mark.parametrize(
    "handler",
    [lambda call, connection: None, trypact.statement("DELETE FROM stock")],
    ids=["function", "statement"],
)
def test_action_with_several_operations_must_be_a_class(
    shop: trypact.Participant, handler: Any
) -> None:
    with pytest.raises(
        TypeError, match=r"shop\.reserve has a single .* a class with try_, confirm, cancel$"
    ):
        shop.tcc("reserve")(handler)
    with pytest.raises(TypeError, match="a class with try_, cancel, or pass compensation=False"):
        shop.saga("reserve")(handler)

    assert shop.saga("reserve", compensation=False)(handler) is handler
    assert shop.actions == {"reserve": ("saga",)}


def test_decorators_reject_function_with_wrong_signature(shop: trypact.Participant) -> None:
    with pytest.raises(TypeError, match=r"use a plain function that takes \(call, connection\)"):
        shop.saga("reserve", compensation=False)(lambda call: None)


# ---------------------------------------------------------------- async handlers


async def async_handler(call: Any, connection: Any) -> None: ...


class AsyncCallable:
    async def __call__(self, call: Any, connection: Any) -> None: ...


async def test_async_handler_runs_with_async_fence(
    async_shop: trypact.Participant,
) -> None:
    seen: list[instrumentation.Context | None] = []

    @async_shop.saga(RESERVE)
    class Reserves:
        async def try_(self, call: Call[Reserve], connection: Any) -> str:
            seen.append(instrumentation.current())
            return call.request.sku

        async def cancel(self, call: Any, connection: Any) -> None: ...

    assert await answer_async(async_shop, incoming(kind=Kind.SAGA)) == Ok(b'"a"')
    assert seen == [("x", "b", "shop.reserve", "try")]
    assert instrumentation.current() is None
    assert async_shop.runner.batch_key(incoming(kind=Kind.SAGA)) is None


@pytest.mark.parametrize(
    "handler", [async_handler, functools.partial(async_handler), AsyncCallable()]
)
def test_sync_fence_rejects_async_handler(shop: trypact.Participant, handler: Any) -> None:
    message = r"is async, but SqlAlchemyFence runs handlers on threads; use a plain function"
    with pytest.raises(TypeError, match=message):
        shop.message("notify")(handler)


async def test_async_fence_awaits_handler_below_a_plain_decorator(
    async_shop: trypact.Participant,
) -> None:
    async def reserve(call: Call[Reserve], connection: Any) -> str:
        return call.request.sku

    @functools.wraps(reserve)
    def decorated(*arguments: Any) -> Any:
        return reserve(*arguments)

    async_shop.saga("reserve", compensation=False)(decorated)
    assert await answer_async(async_shop, incoming(kind=Kind.SAGA)) == Ok(b'"a"')


def test_async_fence_rejects_sync_handler(
    async_shop: trypact.Participant,
) -> None:
    message = "is not async, but NoFence awaits handlers; use an `async def`"
    with pytest.raises(TypeError, match=message):
        async_shop.message("notify")(lambda call, connection: None)

    class Mixed:
        async def try_(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    with pytest.raises(TypeError, match=r"Mixed\.cancel is not async"):
        async_shop.saga("reserve")(Mixed)


# ---------------------------------------------------------------- requests


def test_request_type_follows_handler_annotation(shop: trypact.Participant) -> None:
    class Reserves:
        def try_(self, call: Any, connection: Any) -> str:
            return type(call.request).__name__

        # Strings, as with `from __future__ import annotations`. The second name is not imported.
        try_.__annotations__ |= {"call": "Call[Reserve]", "connection": "NotImported"}

        @trypact.batch_handler
        def confirm(self, calls: Sequence[Call[Reserve]], connection: Any) -> None: ...

        def cancel(self, call: Any, connection: Any) -> None: ...

    shop.tcc("reserve")(Reserves)

    assert answer_one(shop, incoming()) == Ok(b'"Reserve"')
    refused = answer_one(shop, incoming(payload=b"{}", xid="y"))
    assert refused == Refused("invalid payload: sku is missing", failed=True)


def test_participant_ignores_unknown_fields_unless_action_is_strict(
    shop: trypact.Participant,
) -> None:
    class Steps:
        def try_(self, call: Any, connection: Any) -> None: ...
        def confirm(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    shop.saga("reserve", request=Reserve)(Steps)
    shop.tcc("reserve", request=Reserve, strict=True)(Steps)
    newer = incoming(payload=b'{"sku":"a","view":"sea"}')
    saga = newer._replace(kind=trypact.Kind.SAGA, branch_id="s")

    assert isinstance(answer_one(shop, saga), Ok)
    reason = "invalid payload: view is not a field of Reserve, which has sku"
    assert answer_one(shop, newer) == Refused(reason, failed=True)


@pytest.mark.parametrize("payload", [b'{"sku":"a"}', b'["a"]', b'"a"', b"1.5", b"true", b"null"])
@pytest.mark.parametrize("annotation", [Any, object, Call, Call[Any]])
def test_request_type_defaults_to_json_value(
    shop: trypact.Participant, annotation: Any, payload: bytes
) -> None:
    def notify(call: Any, connection: Any) -> str:
        return repr(call.request)

    notify.__annotations__["call"] = annotation
    shop.notice("reserve")(notify)

    answer = answer_one(shop, incoming(DELIVER, Kind.NOTICE, payload=payload))
    assert answer == Ok(json.dumps(repr(json.loads(payload))).encode())


def test_empty_payload_is_none_and_binary_payload_is_refused(shop: trypact.Participant) -> None:
    shop.notice("reserve")(lambda call, connection: repr(call.request))

    assert answer_one(shop, incoming(DELIVER, Kind.NOTICE, payload=b"")) == Ok(b'"None"')
    refused = answer_one(shop, incoming(DELIVER, Kind.NOTICE, payload=b"\xff", xid="y"))
    assert isinstance(refused, Refused)
    assert "is not JSON" in refused.reason
    assert "Call[bytes]" in refused.reason


def test_request_type_follows_action(shop: trypact.Participant) -> None:
    shop.message(RESERVE)(lambda call, connection: call.request.sku)

    assert answer_one(shop, incoming(DELIVER, Kind.MESSAGE)) == Ok(b'"a"')
    with pytest.raises(ValueError, match=r"shop\.reserve is an Action of shop with its own"):
        shop.notice(RESERVE, request=Reserve)
    with pytest.raises(ValueError, match=r"orders\.ship is an Action of orders.*Action of shop"):
        shop.notice(Action("orders.ship", request=Reserve))


def test_decorators_reject_different_request_types(shop: trypact.Participant) -> None:
    class Reserves:
        def try_(self, call: Call[Reserve], connection: Any) -> None: ...
        def confirm(self, call: Call[Reserve], connection: Any) -> None: ...
        def cancel(self, call: Call[Other], connection: Any) -> None: ...

    with pytest.raises(
        TypeError, match=r"try_ takes Reserve, but .*cancel takes Other; use the same"
    ):
        shop.tcc("reserve")(Reserves)
    with pytest.raises(TypeError, match=r"the action takes Reserve, but .*cancel takes Other"):
        shop.tcc(RESERVE)(Reserves)
    with pytest.raises(TypeError, match=r"the action takes Other, but .*try_ takes Reserve"):
        shop.tcc("reserve", request=Other)(Reserves)


def test_decorators_reject_undefined_request_type(shop: trypact.Participant) -> None:
    def notify(call: Any, connection: Any) -> None: ...

    notify.__annotations__["call"] = "Call[Nowhere]"
    with pytest.raises(
        TypeError, match=r"notify takes a Call\[Nowhere\], but name 'Nowhere' is not"
    ):
        shop.message("notify")(notify)
    shop.message("notify", request=Reserve)(notify)


# ---------------------------------------------------------------- Reserved


def test_reserved_result_keeps_first_expiry(
    shop: trypact.Participant,
) -> None:
    @shop.tcc("reserve")
    class Reserves:
        def try_(self, call: Call[Any], connection: Any) -> trypact.Reserved[int]:
            return trypact.Reserved(7, expires_in=60)

        def confirm(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    before = now_us()
    first, second = answer_one(shop, incoming()), answer_one(shop, incoming())

    assert isinstance(first, Ok)
    assert first == second
    result, (expires_at_us, _) = first
    assert result == b"7"
    assert before + 60_000_000 <= expires_at_us <= now_us() + 60_000_000


async def test_reserved_result_has_same_expiry_from_instances_with_different_clocks(
    shop: trypact.Participant,
) -> None:
    @shop.tcc("reserve")
    class Reserves:
        def try_(self, call: Call[Any], connection: Any) -> trypact.Reserved[int]:
            return trypact.Reserved(7, expires_in=60)

        def confirm(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    body = participant_pb2.BranchCall(
        xid="x", branch_id="b", kind=Kind.TCC.wire, action="shop.reserve", payload=b"{}", attempt=1
    )
    loop = asyncio.get_running_loop()
    replies: asyncio.Queue[Any] = asyncio.Queue()
    expiries = []
    before = now_us()
    for ahead_us in (90_000_000, -90_000_000):
        clock = CoordinatorClock()
        clock.ahead_us = ahead_us
        executor = Scheduler(shop.runner, loop)
        servicer = ParticipantServicer(executor, clock)
        servicer.handle_call(body, TRY, 0, replies.put_nowait)
        expiries.append((await replies.get()).ok.expires_at_us)
        await executor.close()

    first, second = expiries
    assert first == second
    assert before <= first - 150_000_000 <= now_us()


def test_reserved_result_is_rejected_outside_of_tcc_try(shop: trypact.Participant) -> None:
    shop.message("reserve")(lambda call, connection: trypact.Reserved(None, expires_in=1))

    with pytest.raises(
        ParticipantError, match="deliver returned Reserved, which only the Try of a tcc"
    ):
        answer_one(shop, incoming(DELIVER, Kind.MESSAGE))


@pytest.mark.parametrize("expires_in", [0, -1, float("inf"), float("nan")])
def test_reserved_rejects_zero_and_infinite_expiry(expires_in: float) -> None:
    with pytest.raises(ValueError, match="expires_in must be a positive, finite number"):
        trypact.Reserved(7, expires_in=expires_in)


# ---------------------------------------------------------------- topics


def test_subscribe_registers_action_with_function_name(
    shop: trypact.Participant,
) -> None:
    @shop.subscribe("order.paid", "order.gifted")
    def add_points(call: Call[Reserve], connection: Any) -> str:
        return call.request.sku

    shop.subscribe("order.closed", verb="forget")(lambda call, connection: None)

    assert shop.actions == {"add_points": ("message",), "forget": ("message",)}
    request = registration_request(
        "shop", "one", "127.0.0.1:1", shop.actions, shop._declared.topics
    )
    topics = {action.verb: list(action.topics) for action in request.actions}
    assert topics == {"add_points": ["order.gifted", "order.paid"], "forget": ["order.closed"]}
    call = incoming(DELIVER, Kind.MESSAGE)
    arrived = call._replace(action="shop.add_points")
    assert answer_one(shop, arrived) == Ok(b'"a"')


def test_subscribe_rejects_duplicate_and_invalid_topics(shop: trypact.Participant) -> None:
    shop.subscribe("order.paid")(note)

    with pytest.raises(ValueError, match=r"shop already subscribes to order\.paid"):
        shop.subscribe("order.paid", verb="other")
    with pytest.raises(ValueError, match=r"shop already subscribes to a\.b"):
        shop.subscribe("a.b", "a.b")
    with pytest.raises(ValueError, match="subscribe needs at least one topic"):
        shop.subscribe()
    with pytest.raises(ValueError, match=r"an action's verb must be .*, got '<lambda>'"):
        shop.subscribe("a.b")(lambda call, connection: None)
    for wrong in ("", "Order.paid", "order.", "a b", "a" * 129):
        with pytest.raises(ValueError, match="a topic must be lower-case words separated by dots"):
            shop.subscribe(wrong)
    assert set(shop._declared.topics) == {"order.paid"}


def note(call: Any, connection: Any) -> None: ...
