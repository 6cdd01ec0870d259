"""Runs RPC steps with scripted replies in virtual time."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import Message
from trypact import Outcome
from trypact._client.execution import Execution, Io, result_of
from trypact._client.rpc import RpcClient, RpcFailure, RpcSteps, SendRequest, Sleep


@dataclass
class Script:
    """The coordinator's replies in order; the last one repeats. Exceptions are raised."""

    replies: list[Any]
    now: float = 0.0
    random: float = 1.0
    # Seconds between a request and its reply.
    latency: float = 0.0
    sent: list[SendRequest] = field(default_factory=list)
    sleeps: list[float] = field(default_factory=list)

    def rpc_client(
        self, request_timeout: float = 10.0, endpoint: str = "coordinator:7000"
    ) -> RpcClient:
        return RpcClient(
            endpoint, request_timeout, clock=lambda: self.now, random=lambda: self.random
        )

    def run(self, steps: RpcSteps[Any]) -> Any:
        try:
            step = next(steps)
            while True:
                if isinstance(step, Sleep):
                    self.sleeps.append(step.seconds)
                    self.now += step.seconds
                    step = next(steps)
                else:
                    self.sent.append(step)
                    self.now += min(self.latency, step.timeout)
                    step = steps.send(self._next())
        except StopIteration as done:
            return done.value

    def execute(self, request_timeout: float, *arguments: Any) -> Outcome:
        """Run `execute` with its begin, branches, wait_until, xid and key."""
        io = Io.blocking(self.rpc_client(request_timeout), self.run)
        return result_of(Execution(io, None, *arguments).await_outcome())

    def _next(self) -> Message | RpcFailure:
        reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
        if isinstance(reply, Callable):  # type: ignore[arg-type]
            reply = reply()
        if isinstance(reply, BaseException):
            raise reply
        answer: Message | RpcFailure = reply
        return answer

    @property
    def addresses(self) -> list[str]:
        """The addresses to which the requests were sent."""
        return [send.route.address for send in self.sent]

    @property
    def methods(self) -> list[str]:
        """The names of the methods called."""
        return [send.rpc.path.rpartition("/")[2] for send in self.sent]


DOWN = RpcFailure("UNAVAILABLE", "connection refused")
NO_CONNECTION = RpcFailure(
    "UNAVAILABLE", "failed to connect to all addresses; last error: refused", unsent=True
)
OVERLOADED = RpcFailure("RESOURCE_EXHAUSTED", "too many", "OVERLOADED", retry_after=0.5)


def refusal(code: str, status: str = "FAILED_PRECONDITION") -> RpcFailure:
    """Return a failure with this ErrorInfo reason."""
    return RpcFailure(status, f"message of {code}", code)
