"""Stand-ins, which serve the actions of other services in a test."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Unpack

from trypact._action import Action, Topic, TypedAction
from trypact._call import Call, Pending, PendingType, Reserved
from trypact._client.branches import parse_enum
from trypact._enums import Kind, Operation
from trypact._participant.decorators import ActionOptions
from trypact._participant.handlers.signatures import is_async_def
from trypact._participant.participant import Participant
from trypact._shared.optional_imports import requires_extra
from trypact.errors import HandlerAnswer


class StandIn[RequestT = Any]:
    """Serves an action in an `Environment`, and records its calls.

    It is an external step, so `answer` runs again at each poll and wake while it is pending. Pass
    it to the environment among the participants. If its participant is among them too, it
    replaces only that action, such as your own payment step. Otherwise it replaces the whole
    participant of that name, if your application serves one.

    Args:
        action: an Action, or a name such as "account.pay". Without a kind, it serves all kinds.
        answer: the Try or the Deliver, a function of the request. It returns the result, `Pending`
            or PENDING, or raises Refuse or RetryLater. By default, the call succeeds without a
            result. Confirm and Cancel always succeed.
        topics: the topics to which the action subscribes.
        **options: `strict`, `call_timeout` and `rate_limit`, as for `Participant.tcc`.

    >>> from trypact.testing import Environment, StandIn
    >>> payments = StandIn("account.pay", lambda payment: {"receipt": 7})
    >>> async with Environment([payments]) as env:
    ...     outcome = await env.execute("order", [tcc("account.pay", {"cents": 500})])
    >>> outcome.result("pay"), payments.of("confirm")
    ({'receipt': 7}, [{'cents': 500}])
    """

    def __init__[ResultT](
        self,
        action: TypedAction[RequestT, ResultT] | str,
        answer: Callable[[RequestT], ResultT | Pending[ResultT] | Reserved[ResultT] | PendingType]
        | None = None,
        *,
        topics: Sequence[Topic[RequestT] | str] = (),
        **options: Unpack[ActionOptions],
    ) -> None:
        if isinstance(topics, str | Topic):
            raise TypeError(f"topics must be a list, got a single {type(topics).__name__}")
        if answer is not None and is_async_def(answer):
            raise TypeError("answer must not be an `async def`, because it runs on a thread")
        request: Any = next((each.request for each in topics if isinstance(each, Topic)), Any)
        self._action = Action(action, request=request) if isinstance(action, str) else action
        if topics and self._action.kind not in ("", Kind.MESSAGE):
            raise TypeError(f"{self._action.name} is no message action, so it cannot have topics")
        self._answer = answer
        self._topics = topics
        self._options: Any = {"request": self._action.request, **options}
        # By xid, branch id and operation, so that a duplicate call counts once.
        self._requests: dict[tuple[str, str, Operation], RequestT] = {}

    @property
    def participant(self) -> str:
        """The name of its action's participant."""
        return self._action.participant

    @property
    def _kinds(self) -> list[Kind]:
        return [Kind(self._action.kind)] if self._action.kind else list(Kind)

    def of(self, operation: Operation | str) -> list[RequestT]:
        """Return the requests with which an operation has succeeded, once for each branch.

        Args:
            operation: "try", "confirm", "cancel" or "deliver".

        Returns:
            The requests, oldest first.
        """
        wanted = parse_enum(Operation, "operation", operation)
        return [each for (_, _, its), each in self._requests.items() if its is wanted]

    def add_to(self, participant: Participant[Any]) -> None:
        """Register the handlers of the action's kinds."""
        steps = participant.external()
        verb, options = self._action.verb, self._options
        for kind in self._kinds:
            if kind is Kind.MESSAGE and self._topics:
                topics: Any = self._topics
                steps.subscribe(*topics, verb=verb, handler=self._answer_call, **options)
            else:
                has_try = kind in (Kind.TCC, Kind.SAGA)
                handler = _Operations(self._answer_call) if has_try else self._answer_call
                getattr(steps, kind)(verb, handler=handler, **options)

    def _answer_call(self, call: Any, effect: Any) -> object:
        result = None
        if self._answer is not None and call.operation in (Operation.TRY, Operation.DELIVER):
            result = self._answer(call.request)
        if not isinstance(result, Pending | PendingType | HandlerAnswer):
            self._requests.setdefault((call.xid, call.branch_id, call.operation), call.request)
        return result


class _Operations:
    """The handlers of a tcc or saga action, which are all the same function."""

    def __init__(self, handler: Callable[[Call[Any], Any], object]) -> None:
        self.try_ = self.confirm = self.cancel = handler


def kinds_of(stand_ins: Iterable[StandIn[Any]]) -> dict[str, list[Kind]]:
    """Return the kinds that stand-ins serve, by the name of the action."""
    kinds: dict[str, list[Kind]] = {}
    for each in stand_ins:
        kinds.setdefault(each._action.name, []).extend(each._kinds)  # noqa: SLF001 (own class)
    return kinds


@contextmanager
def participants_of(stand_ins: Iterable[StandIn[Any]]) -> Iterator[list[Participant[Any]]]:
    """Provide a participant for each name of the stand-ins, with its fence in a temporary file."""
    with requires_extra("StandIn", "sqlalchemy"):
        from trypact.fence import SqlAlchemyFence, sqlite_engine  # noqa: PLC0415

    participants: dict[str, Participant[Any]] = {}
    with TemporaryDirectory(prefix="trypact-") as folder, ExitStack() as engines:
        for each in stand_ins:
            if (name := each.participant) not in participants:
                engine = sqlite_engine(Path(folder, f"{name}.db"))
                engines.callback(engine.dispose)
                rows = SqlAlchemyFence(engine)
                rows.create_tables()
                participants[name] = Participant(name, fence=rows)
            each.add_to(participants[name])
        yield list(participants.values())
