"""`Participant`: arguments, handler signatures and batch handlers."""

import functools
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import pytest
import trypact
from trypact import Participant, errors
from trypact._call import IncomingCall, Ok, Pending, Refused
from trypact._enums import Kind, Operation
from trypact._participant.registration import registration_request
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.fence._rules import RUN_INDIVIDUALLY

from tests.support.calls import answer_many, answer_one


class Handlers:
    def try_(self, call: Any, connection: Any) -> Any: ...
    def confirm(self, call: Any, connection: Any) -> Any: ...
    def cancel(self, call: Any, connection: Any) -> Any: ...


class Steps:
    def try_(self, call: Any, connection: Any) -> Any: ...
    def cancel(self, call: Any, connection: Any) -> Any: ...


@pytest.fixture
def fence(tmp_path: Path) -> SqlAlchemyFence:
    return SqlAlchemyFence(sqlite_engine(tmp_path / "f.db"))


def test_action_can_have_handlers_for_several_kinds(fence: SqlAlchemyFence) -> None:
    participant = trypact.Participant("shop", fence=fence)
    participant.tcc("reserve")(Handlers)
    participant.saga("reserve")(Handlers())
    participant.saga("ship")(Steps)

    @participant.message("notify")
    @participant.notice("notify")
    def notify(call: Any, connection: Any) -> None: ...

    assert participant.actions == {
        "reserve": ("tcc", "saga"),
        "ship": ("saga",),
        "notify": ("notice", "message"),
    }
    assert callable(notify)


@pytest.mark.parametrize("name", ["", "Shop", "my shop", "a.b", "9", "x" * 65])
def test_participant_and_action_reject_invalid_names(fence: SqlAlchemyFence, name: str) -> None:
    with pytest.raises(ValueError, match="lower-case word"):
        trypact.Participant(name, fence=fence)
    with pytest.raises(ValueError, match="lower-case word"):
        trypact.Participant("shop", fence=fence).tcc(name)(Handlers)


def test_tcc_rejects_class_without_confirm(fence: SqlAlchemyFence) -> None:
    participant: Any = trypact.Participant("shop", fence=fence)

    with pytest.raises(
        TypeError, match=r"shop\.reserve: Steps has no confirm; use a class with try_"
    ):
        participant.tcc("reserve")(Steps)


def test_action_rejects_second_handler_for_a_kind(fence: SqlAlchemyFence) -> None:
    participant = trypact.Participant("shop", fence=fence)
    participant.tcc("reserve")(Handlers)

    with pytest.raises(ValueError, match=r"shop\.reserve already has a handler for tcc branches"):
        participant.tcc("reserve")(Handlers)


class Invalid:
    """Handlers with wrong signatures."""

    async def async_(self, call: Any, connection: Any) -> None: ...
    def one(self, call: Any) -> None: ...
    def three(self, call: Any, connection: Any, more: Any) -> None: ...
    def named(self, call: Any, *, connection: Any) -> None: ...
    def yielding(self, call: Any, connection: Any) -> Any:
        yield call


class AsyncCallable:
    async def __call__(self, call: Any, connection: Any) -> None: ...


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (Invalid().async_, "Invalid.async_ is async"),
        (functools.partial(Invalid().async_), "partial is async"),
        (AsyncCallable(), "AsyncCallable is async"),
        (Invalid().yielding, "Invalid.yielding is a generator"),
        (Invalid().one, "Invalid.one takes (call: Any) -> None"),
        (Invalid().three, "Invalid.three takes"),
        (Invalid().named, "Invalid.named takes"),
        (Invalid, "Invalid is not a function"),
        (7, "int is not a function"),
    ],
)
def test_decorators_reject_handler_with_wrong_signature(
    fence: SqlAlchemyFence, handler: Any, message: str
) -> None:
    participant: Any = trypact.Participant("shop", fence=fence)
    text = f"shop.notify: {message}.*use a plain function that takes (call, connection)"
    pattern = re.escape(text).replace(re.escape(".*"), ".*")

    for decorator in (participant.message, participant.notice):
        with pytest.raises(TypeError, match=pattern):
            decorator("notify")(handler)
    assert participant.actions == {}


def test_decorators_reject_method_with_wrong_signature(
    fence: SqlAlchemyFence,
) -> None:
    class Reserve(Handlers):
        async def confirm(self, call: Any, connection: Any) -> Any: ...

    class Ship(Steps):
        def cancel(self, call: Any) -> Any: ...  # type: ignore[override]

    participant: Any = trypact.Participant("shop", fence=fence)
    with pytest.raises(TypeError, match=r"shop\.reserve: .*Reserve\.confirm is async"):
        participant.tcc("reserve")(Reserve)
    with pytest.raises(TypeError, match=r"shop\.ship: .*Ship\.cancel takes \(call: Any\)"):
        participant.saga("ship")(Ship())


class Request: ...


class Connection: ...


class WrongArguments:
    """Handlers with two arguments, but with wrong annotations or a wrong order."""

    def bare(self, call: Request, connection: Any) -> None: ...
    def swapped(self, connection: Connection, call: trypact.Call[Request]) -> None: ...
    def unsaid(self, connection, call): ...  # type: ignore[no-untyped-def]

    @trypact.batch_handler
    def one(self, call: trypact.Call[Request], connection: Any) -> None: ...

    @trypact.batch_handler
    def bares(self, calls: Sequence[Request], connection: Any) -> None: ...

    @trypact.batch_handler
    def swapped_sets(self, connection, calls): ...  # type: ignore[no-untyped-def]


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (WrongArguments().bare, "must be `call: Call[...]`, got a Request"),
        (WrongArguments().swapped, "must be `call: Call[...]`, got a Connection"),
        (WrongArguments().one, "must be `calls: Sequence[Call[...]]`, got a Call[Request]"),
        (WrongArguments().bares, "must be `calls: Sequence[Call[...]]`, got a Sequence[Request]"),
    ],
)
def test_decorators_reject_handler_with_wrong_annotation(
    fence: SqlAlchemyFence, handler: Any, message: str
) -> None:
    participant: Any = trypact.Participant("shop", fence=fence)

    with pytest.raises(TypeError, match=f"{handler.__qualname__} {re.escape(message)}"):
        participant.message("notify")(handler)


def test_decorators_only_warn_of_suspicious_names(
    fence: SqlAlchemyFence, caplog: pytest.LogCaptureFixture
) -> None:
    class Misspelt(Handlers):
        def cancle(self, call: Any, connection: Any) -> None: ...

    class Helped(Handlers):
        def cancelled(self) -> None: ...
        def tries(self) -> None: ...
        def _cancel(self) -> None: ...
        def confirm(self, call: Any, connection: Any) -> None: ...
        async def aconfirm(self) -> None: ...

    participant = trypact.Participant("shop", fence=fence)
    participant.tcc("misspelt")(Misspelt)
    participant.tcc("helped")(Helped)
    participant.message("one")(WrongArguments().unsaid)
    participant.message("many")(WrongArguments().swapped_sets)

    assert [message.partition(";")[0] for message in caplog.messages] == [
        "shop.misspelt: Misspelt has a cancle, but its handler is the inherited cancel",
        "shop.one: WrongArguments.unsaid names its second argument 'call'",
        "shop.many: WrongArguments.swapped_sets names its second argument 'calls'",
    ]


def test_serve_rejects_participant_without_actions(fence: SqlAlchemyFence) -> None:
    with pytest.raises(ValueError, match="shop has no actions; register at least one"):
        trypact.Participant("shop", fence=fence).serve()


@pytest.mark.parametrize(
    ("handler", "answered"),
    [
        (lambda call, connection: trypact.Refuse("sold out"), Refused("sold out")),
        (lambda call, connection: trypact.Refuse(), Refused("refused without a reason")),
    ],
)
def test_handler_can_return_refusal_without_reason(
    fence: SqlAlchemyFence, handler: Any, answered: Refused
) -> None:
    fence.create_tables()
    participant = trypact.Participant("shop", fence=fence)
    participant.saga("reserve", compensation=False)(handler)
    arrived = IncomingCall("x", "b", "shop.reserve", Kind.SAGA, Operation.TRY)

    assert answer_one(participant, arrived._replace(payload=b"1")) == answered


def test_decorators_accept_any_callable_with_two_arguments(fence: SqlAlchemyFence) -> None:
    class Callable:
        def __call__(self, call: Any, connection: Any) -> None: ...

    participant: Any = trypact.Participant("shop", fence=fence)
    participant.message("a")(lambda call, connection, more=1: None)
    participant.message("b")(lambda *arguments: None)
    participant.message("c")(Callable())
    participant.message("d")(functools.partial(Invalid().three, more=1))
    participant.message("e")(max)

    assert set(participant.actions) == set("abcde")


# ---------------------------------------------------------------- batch handlers


def incoming(
    operation: Operation = Operation.TRY, xid: str = "x", payload: bytes = b"1"
) -> IncomingCall:
    return IncomingCall(xid, "b", "shop.reserve", Kind.TCC, operation, payload=payload)


class BatchHandlers:
    """Batch handlers that return the answer selected by each request."""

    ANSWERS: ClassVar[dict[int, Any]] = {
        1: {"one": 1}, 2: trypact.Refuse("two"), 3: trypact.RetryLater(3.0), 4: trypact.PENDING,
        5: object(), 6: None,
    }  # fmt: skip

    def __init__(self) -> None:
        self.batch_sizes: list[int] = []

    @trypact.batch_handler
    def try_(self, calls: Sequence[trypact.Call[int]], connection: Any) -> list[Any]:
        self.batch_sizes.append(len(calls))
        if any(call.request == 7 for call in calls):
            return []
        return [self.ANSWERS[call.request] for call in calls]

    @trypact.batch_handler
    def confirm(self, calls: Sequence[trypact.Call[int]], connection: Any) -> None: ...

    def cancel(self, call: trypact.Call[int], connection: Any) -> None: ...


@pytest.fixture
def handlers(fence: SqlAlchemyFence) -> BatchHandlers:
    fence.create_tables()
    return BatchHandlers()


def test_batch_handler_returns_one_result_for_each_call(
    fence: SqlAlchemyFence, handlers: BatchHandlers
) -> None:
    participant = trypact.Participant("shop", fence=fence)
    participant.tcc("reserve", request=int)(handlers)
    payloads = [b"1", b"2", b"3", b'"no number"', b"4", b"6"]

    results = answer_many(
        participant, [incoming(xid=str(n), payload=payload) for n, payload in enumerate(payloads)]
    )

    assert results[:2] == [Ok(b'{"one":1}'), Refused("two")]
    assert isinstance(results[2], trypact.RetryLater)
    assert results[3] == Refused(
        "invalid payload: the value is a string, not an integer", failed=True
    )
    assert results[4:] == [Pending(), Ok()]
    # The handler does not receive the call with the invalid payload. It reruns the refused and the
    # postponed call, and then the accepted calls.
    assert handlers.batch_sizes == [5, 2, 3]
    confirms = [incoming(Operation.CONFIRM, xid) for xid in "05"]
    assert answer_many(participant, confirms) == [Ok(), Ok()]


def test_batch_handler_serves_a_single_call(
    fence: SqlAlchemyFence, handlers: BatchHandlers
) -> None:
    participant = trypact.Participant("shop", fence=fence)
    participant.tcc("reserve", request=int)(handlers)

    assert answer_one(participant, incoming()) == Ok(b'{"one":1}')
    assert answer_one(participant, incoming(xid="y", payload=b"2")) == Refused("two")
    with pytest.raises(trypact.RetryLater):
        answer_one(participant, incoming(xid="z", payload=b"3"))


def test_batch_handler_with_invalid_result_runs_individually(
    fence: SqlAlchemyFence, handlers: BatchHandlers
) -> None:
    participant = trypact.Participant("shop", fence=fence)
    participant.tcc("reserve", request=int)(handlers)
    calls = [incoming(xid="a"), incoming(xid="b", payload=b"5")]

    assert answer_many(participant, calls) == [RUN_INDIVIDUALLY, RUN_INDIVIDUALLY]
    assert answer_one(participant, calls[0]) == Ok(b'{"one":1}')
    with pytest.raises(
        errors.ParticipantError, match=r"shop\.reserve try returned .* is of type object"
    ):
        answer_one(participant, calls[1])


def test_batch_handler_with_missing_result_raises(
    fence: SqlAlchemyFence, handlers: BatchHandlers
) -> None:
    participant = trypact.Participant("shop", fence=fence)
    participant.tcc("reserve", request=int)(handlers)

    with pytest.raises(errors.ParticipantError, match=r"shop\.reserve try returned 0 for 1 calls"):
        answer_one(participant, incoming(payload=b"7"))


def test_calls_share_a_transaction_only_within_one_batch_handler(fence: SqlAlchemyFence) -> None:
    shop = trypact.Participant("shop", fence=fence)
    shop.tcc("plain")(Handlers)
    shop.tcc("first")(BatchHandlers)
    shop.tcc("many")(BatchHandlers)

    def key(verb: str, operation: Operation = Operation.TRY) -> object:
        call = incoming(operation)
        return shop.runner.batch_key(call._replace(action=f"shop.{verb}"))

    assert key("plain") is key("many", Operation.CANCEL) is key("unknown") is None
    assert key("many") == key("many")
    assert len({None, key("first"), key("many"), key("many", Operation.CONFIRM)}) == 4
    shop.runner.batch_size = 1
    assert key("first") is key("many") is None


@pytest.mark.parametrize("delay", [-0.001, 1.001, "1"])
def test_participant_rejects_batch_delay_out_of_range(fence: SqlAlchemyFence, delay: Any) -> None:
    assert trypact.Participant("shop", fence=fence, batch_delay=1).runner.batch_delay == 1
    with pytest.raises(ValueError, match="must be between 0 and 1 second"):
        trypact.Participant("shop", fence=fence, batch_delay=delay)


def test_batch_handler_rejects_wrong_signature(fence: SqlAlchemyFence) -> None:
    participant: Any = trypact.Participant("shop", fence=fence)

    with pytest.raises(TypeError, match=r"use a plain function that takes \(calls, connection\)"):
        participant.message("notify")(trypact.batch_handler(lambda calls: None))
    with pytest.raises(TypeError, match="a builtin_function_or_method cannot be marked"):
        trypact.batch_handler(max)


@pytest.mark.parametrize("number", ["workers", "batch_size"])
def test_participant_rejects_numbers_below_one(fence: SqlAlchemyFence, number: str) -> None:
    arguments: Any = {number: 0}
    with pytest.raises(ValueError, match=f"{number} must be an integer of at least 1, got 0"):
        trypact.Participant("shop", fence=fence, **arguments)


@pytest.mark.parametrize("number", ["8", 1.5, True, None])
def test_participant_rejects_numbers_of_wrong_type(fence: SqlAlchemyFence, number: Any) -> None:
    with pytest.raises(
        ValueError, match=re.escape(f"workers must be an integer of at least 1, got {number!r}")
    ):
        trypact.Participant("shop", fence=fence, workers=number)


def test_participant_rejects_name_of_wrong_type(fence: SqlAlchemyFence) -> None:
    nameless: Any = None
    with pytest.raises(ValueError, match=r"a participant's name must be a lower-case .*, got None"):
        trypact.Participant(nameless, fence=fence)


def test_decorators_reject_missing_action_name(
    fence: SqlAlchemyFence,
) -> None:
    participant: Any = trypact.Participant("shop", fence=fence)
    with pytest.raises(TypeError, match=r"action must be .*@shop\.tcc\('reserve'\), got <class "):
        participant.tcc(Handlers)
    with pytest.raises(TypeError, match=r"action must be .*@shop\.message\('reserve'\), got <fun"):
        participant.message(lambda call, connection: None)


def test_decorators_reject_class_with_constructor_arguments(
    fence: SqlAlchemyFence,
) -> None:
    class WithArguments(Handlers):
        def __init__(self, db: str) -> None: ...

    participant: Any = trypact.Participant("shop", fence=fence)
    with pytest.raises(TypeError, match=r"shop\.reserve: WithArguments takes \(db: str"):
        participant.tcc("reserve")(WithArguments)
    participant.tcc("reserve")(WithArguments("here"))


def test_action_registers_its_call_timeout(fence: SqlAlchemyFence) -> None:
    shop = Participant("shop", fence=fence)
    shop.message("ship", call_timeout=0.1)(lambda call, connection: None)
    shop.notice("ship")(lambda call, connection: None)
    shop.notice("text", call_timeout=3600)(lambda call, connection: None)

    request = registration_request(
        "shop",
        "one",
        "127.0.0.1:1",
        shop.actions,
        shop._declared.topics,
        shop._declared.call_timeouts,
    )
    assert [action.call_timeout_ms for action in request.actions] == [100, 3_600_000]


@pytest.mark.parametrize("seconds", [0, 0.09, 3601, float("nan"), "5s", True])
def test_decorators_reject_invalid_call_timeout(fence: SqlAlchemyFence, seconds: Any) -> None:
    with pytest.raises((ValueError, TypeError), match="call_timeout must be "):
        Participant("shop", fence=fence).message("ship", call_timeout=seconds)


def test_decorators_reject_different_call_timeouts_of_action(fence: SqlAlchemyFence) -> None:
    shop = Participant("shop", fence=fence)
    shop.message("ship", call_timeout=10)(lambda call, connection: None)

    with pytest.raises(ValueError, match="already has 10"):
        shop.notice("ship", call_timeout=20)
