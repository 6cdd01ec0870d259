"""The decorators that check the handlers of a participant, and register them as its actions."""

import re
from collections.abc import Callable, Mapping
from typing import (
    Any,
    Literal,
    TypedDict,
    Unpack,
    overload,
)

from trypact._action import (
    Action,
    MessageAction,
    NoticeAction,
    SagaAction,
    TccAction,
    Topic,
    TypedAction,
    check_topic,
    name_of,
)
from trypact._call import Call
from trypact._diagnostics.code_places import calling_place
from trypact._enums import Kind, Operation
from trypact._participant.calls.databases import Databases
from trypact._participant.handlers.actions import Actions
from trypact._participant.handlers.bound import BoundHandler
from trypact._participant.handlers.classes import (
    FunctionDecorator,
    FunctionTarget,
    OrmSession,
    SagaAnswer,
    SagaDecorator,
    SagaTarget,
    TccAnswer,
    TccDecorator,
    TccTarget,
    TryTarget,
    TypedDecorator,
    find_handlers,
)
from trypact._participant.handlers.sessions import blocking_handler
from trypact._participant.handlers.signatures import (
    handler_name,
    request_type,
    require_handler,
    require_sql,
)
from trypact._participant.handlers.sql_action import CounterForm, StatementForm
from trypact._rate_limit import RateLimit
from trypact._shared.protocol.ids import LOCAL_COMMIT
from trypact._shared.protocol.limits import CALL_TIMEOUT_MS_MAX, CALL_TIMEOUT_MS_MIN
from trypact.fence._external import Effect, external_fence

NAME = re.compile(r"[a-z][a-z0-9_]{0,63}")
NAME_RULE = (
    "a lower-case word of at most 64 characters (a to z, 0 to 9 and _) that starts with a letter"
)


class ActionOptions(TypedDict, total=False):
    """The keyword arguments of `Participant.tcc`, which all other decorators have too."""

    request: object
    strict: bool
    call_timeout: float | None
    rate_limit: RateLimit | None


class Decorators[HandleT]:
    """The decorators that register a participant's handlers, whose second argument is a `HandleT`.

    Args:
        declared: receives the handlers.
        databases: the participant's fences.
        is_external: whether the handlers are external steps, whatever the fences are.
    """

    def __init__(self, declared: Actions, databases: Databases, *, is_external: bool) -> None:
        self.name = declared.participant
        self._declared = declared
        self._databases = databases
        self._is_external = is_external
        # The fence that calls the handlers, or with several databases one of them.
        self._fence = external_fence(databases.first) if is_external else databases.first

    @overload
    def tcc[RequestT, ResultT](
        self, action: TccAction[RequestT, ResultT], **options: Unpack[ActionOptions]
    ) -> TccDecorator[HandleT, Call[RequestT], TccAnswer[ResultT]]: ...
    @overload
    def tcc[SessionT: OrmSession](
        self,
        action: str | Action[Any, Any] | TccAction[Any, Any],
        *,
        handler: TccTarget[HandleT] | TccTarget[SessionT] | None = None,
        **options: Unpack[ActionOptions],
    ) -> TccDecorator[HandleT, Any, object]: ...
    def tcc(
        self,
        action: str | TypedAction[Any, Any],
        *,
        handler: object = None,
        request: object = None,
        strict: bool = False,
        call_timeout: float | None = None,
        rate_limit: RateLimit | None = None,
    ) -> Callable[[Any], Any]:
        """Register a class with `try_`, `confirm` and `cancel` for the tcc branches of an action.

        The class is instantiated once, without arguments. An instance works too:
        `p.tcc("reserve", handler=instance)`. A `statement` can take the place of any method.

        Args:
            action: an Action, or the second part of its name, for example "reserve".
            handler: a class, an instance or a counter to register now, instead of decorating.
            request: the type to which payloads are decoded: a dataclass, `dict`, `bytes`. By
                default, the type comes from the Action or from the handlers' annotations: `Reserve`
                for `call: Call[Reserve]`. Without a type, the request is the decoded JSON value, or
                None for an empty payload.
            strict: whether a payload with unknown fields fails the transaction. By default they are
                ignored, so that initiators can add fields first.
            call_timeout: seconds until the coordinator retries a call, from 0.1 to 3600. Default:
                the coordinator's `--call-timeout`. It must be the same for all kinds of an action.
            rate_limit: the rate at which the coordinators call the action, for a handler that calls
                a provider. It applies to all kinds of the action.

        Returns:
            A decorator that registers a class and returns it unchanged.

        Raises:
            TypeError: a handler is missing or has a wrong signature or annotation, a handler is
                async and the fence is not (or vice versa), the request types differ, or a counter
                or statement does not match the request type, the kind or the fence.
            ValueError: the name or `call_timeout` is invalid, or the action already has a handler
                for this kind.
        """
        return self._decorator(
            Kind.TCC,
            action,
            handler=handler,
            request=request,
            strict=strict,
            call_timeout=call_timeout,
            rate_limit=rate_limit,
        )

    @overload
    def saga[RequestT, ResultT](
        self, action: SagaAction[RequestT, ResultT], **options: Unpack[ActionOptions]
    ) -> SagaDecorator[HandleT, Call[RequestT], SagaAnswer[ResultT]]: ...
    @overload
    def saga[SessionT: OrmSession](
        self,
        action: str | Action[Any, Any] | SagaAction[Any, Any],
        *,
        compensation: Literal[True] = True,
        handler: SagaTarget[HandleT] | SagaTarget[SessionT] | None = None,
        **options: Unpack[ActionOptions],
    ) -> SagaDecorator[HandleT, Any, object]: ...
    @overload
    def saga[SessionT: OrmSession, TargetT](
        self,
        action: str | Action[Any, Any] | SagaAction[Any, Any],
        *,
        compensation: Literal[False],
        handler: TryTarget[HandleT] | TryTarget[SessionT] | None = None,
        **options: Unpack[ActionOptions],
    ) -> Callable[[TargetT], TargetT]: ...
    def saga(
        self,
        action: str | TypedAction[Any, Any],
        *,
        compensation: bool = True,
        handler: object = None,
        **options: Unpack[ActionOptions],
    ) -> Callable[[Any], Any]:
        """Register a class with `try_` and `cancel` for the saga steps of an action.

        Args:
            action: an Action, or the second part of its name, for example "charge".
            compensation: with False, the action has only a Try, whose effect stays if the
                transaction is cancelled, as for a check or a log entry. The handler can then be a
                function or a `statement` instead of a class.
            handler: a handler or a counter to register now, instead of decorating.
            **options: `request`, `strict`, `call_timeout` and `rate_limit`, as for `tcc`.

        Returns:
            A decorator that registers a handler and returns it unchanged.

        Raises:
            TypeError: a handler is missing or invalid, as for `tcc`, or the class has a `cancel`
                although `compensation` is False.
            ValueError: the name or `call_timeout` is invalid, or the action already has a handler
                for this kind.
        """
        return self._decorator(Kind.SAGA, action, compensation, handler=handler, **options)

    @overload
    def message[RequestT](
        self, action: MessageAction[RequestT, Any], **options: Unpack[ActionOptions]
    ) -> TypedDecorator[HandleT, RequestT]: ...
    @overload
    def message[SessionT: OrmSession](
        self,
        action: str | Action[Any, Any] | MessageAction[Any, Any],
        *,
        handler: FunctionTarget[HandleT] | FunctionTarget[SessionT] | None = None,
        **options: Unpack[ActionOptions],
    ) -> FunctionDecorator[HandleT]: ...
    def message(
        self,
        action: str | TypedAction[Any, Any],
        *,
        handler: object = None,
        **options: Unpack[ActionOptions],
    ) -> Callable[[Any], Any]:
        """Register a function of (call, connection) for the messages of an action.

        A message is delivered after the transaction's decision to confirm, and is retried until the
        handler succeeds. If the handler refuses it, the branch is stuck.

        Args:
            action: an Action, or the second part of its name, for example "credit".
            handler: a function, a statement or a counter to register now, instead of decorating.
            **options: `request`, `strict`, `call_timeout` and `rate_limit`, as for `tcc`.

        Returns:
            A decorator that registers a function and returns it unchanged.

        Raises:
            TypeError: the handler is invalid, as for `tcc`.
            ValueError: the name or `call_timeout` is invalid, or the action already has a handler
                for this kind.
        """
        return self._decorator(Kind.MESSAGE, action, handler=handler, **options)

    @overload
    def notice[RequestT](
        self, action: NoticeAction[RequestT, Any], **options: Unpack[ActionOptions]
    ) -> TypedDecorator[HandleT, RequestT]: ...
    @overload
    def notice[SessionT: OrmSession](
        self,
        action: str | Action[Any, Any] | NoticeAction[Any, Any],
        *,
        handler: FunctionTarget[HandleT] | FunctionTarget[SessionT] | None = None,
        **options: Unpack[ActionOptions],
    ) -> FunctionDecorator[HandleT]: ...
    def notice(
        self,
        action: str | TypedAction[Any, Any],
        *,
        handler: object = None,
        **options: Unpack[ActionOptions],
    ) -> Callable[[Any], Any]:
        """Register a function of (call, connection) for the notices of an action.

        A notice is a best-effort message: the coordinator gives up when its retry budget is spent.

        Args:
            action: an Action, or the second part of its name, for example "send_mail".
            handler: a function or a statement to register now, instead of decorating.
            **options: `request`, `strict`, `call_timeout` and `rate_limit`, as for `tcc`.

        Returns:
            A decorator that registers a function and returns it unchanged.

        Raises:
            TypeError: the handler is invalid, as for `tcc`.
            ValueError: the name or `call_timeout` is invalid, or the action already has a handler
                for this kind.
        """
        return self._decorator(Kind.NOTICE, action, handler=handler, **options)

    @overload
    def subscribe[RequestT](
        self,
        topic: Topic[RequestT],
        /,
        *topics: Topic[RequestT],
        verb: str = "",
        handler: Callable[[Call[RequestT], Any], object] | None = None,
        **options: Unpack[ActionOptions],
    ) -> TypedDecorator[HandleT, RequestT]: ...
    @overload
    def subscribe[SessionT: OrmSession](
        self,
        *topics: str,
        verb: str = "",
        handler: FunctionTarget[HandleT] | FunctionTarget[SessionT] | None = None,
        **options: Unpack[ActionOptions],
    ) -> FunctionDecorator[HandleT]: ...
    def subscribe(
        self,
        *topics: Topic[Any] | str,
        verb: str = "",
        handler: object = None,
        **options: Unpack[ActionOptions],
    ) -> Callable[[Any], Any]:
        """Register a function of (call, connection) for the messages to topics.

            @points.subscribe("order.paid")
            def add_points(call: Call[Paid], connection: Connection) -> None: ...

        The function is also an action: "points.add_points". It receives the messages of all
        transactions that begin after its registration with the coordinator.

        Args:
            topics: each a Topic, which has the request's type, or the name of a topic: lower-case
                words separated by dots, at most 128 characters.
            verb: the second part of the action's name. Default: the function's name.
            handler: a function to register now, instead of decorating.
            **options: `request`, `strict`, `call_timeout` and `rate_limit`, as for `tcc`.

        Returns:
            A decorator that registers a function and returns it unchanged.

        Raises:
            TypeError: the handler is invalid, as for `tcc`.
            ValueError: there is no topic, a topic is invalid, this participant already subscribes
                to it, or the action is invalid as for `message`.
        """
        names = [name_of(topic) for topic in topics]
        for topic, name in zip(topics, names, strict=True):
            check_topic(name)
            if name in self._declared.topics or names.count(name) > 1:
                raise ValueError(f"{self.name} already subscribes to {name}")
            if isinstance(topic, Topic):
                if options.get("request") not in (None, topic.request):
                    raise TypeError(
                        f"{name} has another type of request than {options['request']}; use one "
                        "handler for each type"
                    )
                options["request"] = topic.request
        if not topics:
            raise ValueError("subscribe needs at least one topic")

        def decorate[TargetT](target: TargetT) -> TargetT:
            name = verb or handler_name(target).rpartition(".")[2]
            registered = self._decorator(Kind.MESSAGE, name, **options)(target)
            self._declared.topics.update(dict.fromkeys(names, name))
            return registered

        if handler is not None:
            decorate(handler)
        return decorate

    def _decorator[TargetT](
        self,
        kind: Kind,
        action: str | TypedAction[Any, Any],
        compensation: bool = True,
        /,
        *,
        handler: object = None,
        request: object = None,
        strict: bool = False,
        call_timeout: float | None = None,
        rate_limit: RateLimit | None = None,
    ) -> Callable[[TargetT], TargetT]:
        """Return the decorator for the handlers of an action."""
        verb, request = self._verb_and_request(kind, action, request)
        name = f"{self.name}.{verb}"
        if call_timeout is not None:
            self._set_call_timeout(verb, call_timeout)
        if rate_limit is not None:
            self._set_rate_limit(verb, rate_limit)

        def decorate(target: TargetT) -> TargetT:
            if (verb, kind) in self._declared.handlers:
                raise ValueError(f"{name} already has a handler for {kind} branches")
            if isinstance(target, CounterForm):
                require_sql(name, self._fence)
                sql = target.action(
                    name, kind, request_type(name, request, ()), compensation=compensation
                )
                place = calling_place()
                shared = BoundHandler(request, None, strict=strict, sql=sql, declared_at=place)
                bound = dict.fromkeys(sql.operations, shared)
            else:
                handlers = find_handlers(name, kind, target, compensation=compensation)
                bound = self._bind(name, target, handlers, request, strict)
            if not compensation:
                bound[Operation.CANCEL] = BoundHandler(
                    bytes, lambda call, connection: None, is_external=self._is_external
                )
            self._declared.handlers[verb, kind] = bound
            return target

        if handler is not None:
            decorate(handler)
        return decorate

    def _verb_and_request(
        self, kind: Kind, action: str | TypedAction[Any, Any], request: object
    ) -> tuple[str, object]:
        """Check a decorator's action, and return its verb and its request type."""
        if isinstance(action, TypedAction):
            if action.kind not in ("", kind):
                raise TypeError(
                    f"{action.name} is a {action.kind} action; register it with "
                    f"@{self.name}.{action.kind}"
                )
            if action.participant != self.name or request is not None:
                raise ValueError(
                    f"{action.name} is an Action of {action.participant} with its own request "
                    f"type; pass an Action of {self.name}, and omit the argument `request`"
                )
            verb = action.verb
            request = action.request
        else:
            verb = action
        if not isinstance(verb, str):
            raise TypeError(
                f"action must be a name, as in @{self.name}.{kind}('reserve'), got {verb!r}"
            )
        if not NAME.fullmatch(verb):
            raise ValueError(f"an action's verb must be {NAME_RULE}, got {verb!r}")
        if verb == LOCAL_COMMIT:
            raise ValueError(f"{verb!r} is reserved for execute(store=...); choose another verb")
        return verb, request

    def _set_call_timeout(self, verb: str, seconds: float) -> None:
        least = CALL_TIMEOUT_MS_MIN / 1000
        most = CALL_TIMEOUT_MS_MAX / 1000
        if isinstance(seconds, bool) or not isinstance(seconds, int | float):
            raise TypeError(f"call_timeout must be a number of seconds, got {seconds!r}")
        if not least <= seconds <= most:
            raise ValueError(
                f"call_timeout must be between {least} and {most:g} seconds, got {seconds}"
            )
        declared = self._declared.call_timeouts.setdefault(verb, seconds)
        if declared != seconds:
            raise ValueError(
                f"call_timeout must be the same for all kinds of an action, got {seconds}, but "
                f"{self.name}.{verb} already has {declared}"
            )

    def _set_rate_limit(self, verb: str, limit: RateLimit) -> None:
        if not isinstance(limit, RateLimit):
            raise TypeError(
                "rate_limit must be a RateLimit, such as trypact.RateLimit('psp', per_second=8), "
                f"got {limit!r}"
            )
        declared = self._declared.rate_limits.setdefault(verb, limit)
        if declared != limit:
            raise ValueError(
                f"rate_limit must be the same for all kinds of an action, got {limit}, but "
                f"{self.name}.{verb} already has {declared}"
            )

    def _bind(
        self,
        name: str,
        target: object,
        handlers: Mapping[Operation, Any],
        declared: object,
        strict: bool,
    ) -> dict[Operation, BoundHandler]:
        for each in handlers.values():
            require_handler(name, each, self._fence)
        request = request_type(name, declared, list(handlers.values()))
        statements: dict[Operation, StatementForm] = {
            key: each for key, each in handlers.items() if isinstance(each, StatementForm)
        }
        sql = None
        if first := next(iter(statements.values()), None):
            fences = list(self._databases.fences.values())
            sql = first.action(name, statements, request, fences)
        return {
            operation: BoundHandler(
                request,
                None
                if operation in statements
                else blocking_handler(name, handler, 1, is_async=self._fence.is_async),
                strict=strict,
                sql=sql,
                no_cancel=Operation.CANCEL not in handlers and operation not in statements,
                is_external=self._is_external,
                declared_by=(handler, target),
                declared_at=(
                    statements[operation].declared_at
                    if operation in statements
                    else calling_place()
                ),
            )
            for operation, handler in handlers.items()
        }


class ExternalSteps(Decorators[Effect]):
    """The decorators of a participant for handlers with an effect outside of its database.

    `Participant.external` returns it. Its handlers are functions that receive an `Effect` instead
    of a connection. They cannot be statements, counters or batch handlers.
    """
