"""A correct fence in memory, and a broken one for each conformance case.

Each broken fence names the case that must fail. The handlers' connection is the ledger.
"""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import trypact
from trypact._call import Answer, IncomingCall, Ok, Pending, PendingType, Refused
from trypact._concurrency.clock import now_us
from trypact._enums import Operation
from trypact.errors import Refuse, TryTooLate
from trypact.fence import Fence
from trypact.fence._inspection import InspectedPage, InspectedRow, InspectQuery
from trypact.fence._rules import CallResult, Claim, SkipResult
from trypact.fence._store import Work

Handler = Callable[[Any], "bytes | PendingType"]
TRY, CANCEL, DELIVER = Operation.TRY, Operation.CANCEL, Operation.DELIVER


class CorrectFence(Fence[Counter[str]]):
    """The fence rules over a dictionary that survives restarts, like a database."""

    failing_case: ClassVar[str] = ""
    single_writer = True
    # Whether effects are rolled back with the fence row.
    rolls_back = True
    declined_status = "DECLINED"

    def __init__(self) -> None:
        self.lock: Any = threading.RLock()
        self.ledger: Counter[str] = Counter(free=100)
        # Key -> (status, result or reason).
        self.rows: dict[Any, tuple[str, bytes]] = {}
        self.calls: dict[tuple[str, str], tuple[IncomingCall, int]] = {}
        self.skipped: set[Any] = set()

    def apply_once(
        self, calls: Sequence[IncomingCall], work: Work[Counter[str]]
    ) -> list[CallResult]:
        def handler(ledger: Counter[str], try_result: bytes) -> Any:
            (result,) = work.handler([Claim(calls[0], None)], ledger)
            if isinstance(result, Exception):
                raise result
            return result.result if isinstance(result, Ok) else result

        if self.key(calls[0]) in self.skipped:
            return [Refused("BRANCH_SKIPPED")]
        self.calls[calls[0].xid, calls[0].branch_id] = calls[0], now_us()
        return [self.answer(calls[0], handler)]

    def skip(self, call: IncomingCall) -> SkipResult:
        """Skip a branch that is finished or has no row; the suite skips no others."""
        if status := self.status(self.key(call)):
            return SkipResult(False, status)
        self.skipped.add(self.key(call))
        return SkipResult(True, "MISSING")

    def identity(self) -> str:
        return "0" * 32

    def inspect(self, query: InspectQuery) -> InspectedPage:
        stored = {"PENDING": "TRY_PENDING", "DECLINED": "TRY_PENDING"}
        rows = [
            InspectedRow(*key, call.action, call.kind, stored.get(status, status), called_at)
            for key, (call, called_at) in self.calls.items()
            if (status := self.status(self.key(call)))
            and key in (query.branches or [key])
            and called_at >= query.changed_since_us
        ]
        return InspectedPage(rows, now_us(), 0, "")

    def answer(self, call: IncomingCall, handler: Handler) -> Answer:
        with self.lock:
            self.check_time(call)
            return self.transacted(call, handler)

    def transacted(self, call: IncomingCall, handler: Handler) -> Answer:
        """Run the handler and update the row, or roll both back."""
        ledger, rows = Counter(self.ledger), dict(self.rows)
        try:
            return getattr(self, f"on_{call.operation}")(self.key(call), handler)
        except BaseException:
            self.rows, self.ledger = rows, ledger if self.rolls_back else self.ledger
            raise

    def key(self, call: IncomingCall) -> Any:
        return call.xid, call.branch_id

    def check_time(self, call: IncomingCall) -> None:
        if call.operation is TRY and call.not_after_us < now_us():
            raise TryTooLate("too late")

    def status(self, key: Any) -> str:
        return self.rows.get(key, ("", b""))[0]

    def first_try(self, key: Any, handler: Handler) -> Answer:
        try:
            result = handler(self.ledger, b"")
        except Refuse as refusal:
            self.rows[key] = ("REFUSED", refusal.reason.encode())
            return Refused(refusal.reason)
        if isinstance(result, PendingType):
            self.rows[key] = ("PENDING", b"")
            return Pending()
        self.rows[key] = ("TRIED", result)
        return Ok(result)

    def run_and_complete(self, xid: str, branch_id: str, *arguments: object) -> None:
        """Decline a pending Try."""
        self.rows[xid, branch_id] = (self.declined_status, b"declined")

    def on_try(self, key: Any, handler: Handler) -> Answer:
        match self.status(key):
            case "":
                return self.first_try(key, handler)
            case "CANCELLED":
                return self.late_try(key, handler)
            case "REFUSED" | "DECLINED":
                return Refused(self.rows[key][1].decode())
        return self.repeated_try(key, handler)

    def late_try(self, key: Any, handler: Handler) -> Answer:
        return Refused("already cancelled")

    def repeated_try(self, key: Any, handler: Handler) -> Answer:
        return Ok(self.rows[key][1])

    def on_confirm(self, key: Any, handler: Handler) -> Answer:
        match self.status(key):
            case "TRIED":
                handler(self.ledger, b"")
                self.rows[key] = ("CONFIRMED", self.rows[key][1])
                return Ok()
            case "CONFIRMED":
                return self.repeated_confirm(key, handler)
            case "CANCELLED":
                return self.confirm_after_cancel(key, handler)
        return self.confirm_without_try(key, handler)

    def repeated_confirm(self, key: Any, handler: Handler) -> Answer:
        return Ok()

    def confirm_after_cancel(self, key: Any, handler: Handler) -> Answer:
        return Refused("already cancelled")

    def confirm_without_try(self, key: Any, handler: Handler) -> Answer:
        return Refused("not tried")

    def on_cancel(self, key: Any, handler: Handler) -> Answer:
        match self.status(key):
            case "":
                return self.empty_cancel(key, handler)
            case "TRIED" | "PENDING" | "DECLINED":
                handler(self.ledger, b"")
                self.rows[key] = ("CANCELLED", b"")
                return Ok()
            case "CONFIRMED":
                return self.cancel_after_confirm(key, handler)
            case "REFUSED":
                return self.cancel_of_refused(key, handler)
        return self.repeated_cancel(key, handler)

    def empty_cancel(self, key: Any, handler: Handler) -> Answer:
        self.rows[key] = ("CANCELLED", b"")
        return Ok()

    def cancel_after_confirm(self, key: Any, handler: Handler) -> Answer:
        return Refused("already confirmed")

    def cancel_of_refused(self, key: Any, handler: Handler) -> Answer:
        return Ok()

    def repeated_cancel(self, key: Any, handler: Handler) -> Answer:
        return Ok()

    def on_deliver(self, key: Any, handler: Handler) -> Answer:
        if not self.status(key):
            result = handler(self.ledger, b"")
            assert isinstance(result, bytes)
            self.rows[key] = ("DELIVERED", result)
        return Ok(self.rows[key][1])

    def crash(self) -> None:
        """Simulate a crash of the participant process."""


def runs(self: CorrectFence, key: Any, handler: Handler) -> Answer:
    """Run the handler, against the rules."""
    handler(self.ledger, b"")
    return Ok()


def accepts(self: CorrectFence, key: Any, handler: Handler) -> Answer:
    """Answer OK, against the rules."""
    return Ok()


def refuses(self: CorrectFence, key: Any, handler: Handler) -> Answer:
    """Refuse, against the rules."""
    return Refused("no")


class CancelsWithoutEffect(CorrectFence):
    failing_case = "try-and-cancel"

    def on_cancel(self, key: Any, handler: Handler) -> Answer:
        return super().on_cancel(key, lambda ledger: b"")


class KeepsDeclinedTry(CorrectFence):
    failing_case = "declined-try"
    declined_status = "REFUSED"


class RefusesConfirm(CorrectFence):
    failing_case = "try-and-confirm"
    on_confirm = refuses


class RunsRepeatedTry(CorrectFence):
    failing_case = "duplicate-try"

    def repeated_try(self, key: Any, handler: Handler) -> Answer:
        return self.first_try(key, handler)


class LosesFirstResult(CorrectFence):
    failing_case = "duplicate-try"
    repeated_try = accepts


class RefusesRepeatedTry(CorrectFence):
    failing_case = "duplicate-try"
    repeated_try = refuses


class LosesResultAfterConfirm(CorrectFence):
    failing_case = "try-after-confirm"

    def repeated_try(self, key: Any, handler: Handler) -> Answer:
        return Ok(b"" if self.status(key) == "CONFIRMED" else self.rows[key][1])


class RunsTryAfterConfirm(CorrectFence):
    failing_case = "try-after-confirm"

    def repeated_try(self, key: Any, handler: Handler) -> Answer:
        if self.status(key) == "CONFIRMED":
            handler(self.ledger, b"")
        return Ok(self.rows[key][1])


class RunsRepeatedConfirm(CorrectFence):
    failing_case = "duplicate-confirm"
    repeated_confirm = runs


class RefusesRepeatedConfirm(CorrectFence):
    failing_case = "duplicate-confirm"
    repeated_confirm = refuses


class RunsRepeatedCancel(CorrectFence):
    failing_case = "duplicate-cancel"
    repeated_cancel = runs


class RefusesRepeatedCancel(CorrectFence):
    failing_case = "duplicate-cancel"
    repeated_cancel = refuses


class RefusesCancelWithoutTry(CorrectFence):
    failing_case = "cancel-without-try"
    empty_cancel = refuses


class RunsCancelWithoutTry(CorrectFence):
    """Releases pieces that were not reserved."""

    failing_case = "cancel-without-try"

    def empty_cancel(self, key: Any, handler: Handler) -> Answer:
        handler(self.ledger, b"")
        return super().empty_cancel(key, handler)


class ForgetsCancelWithoutTry(CorrectFence):
    """The late Try runs, and its reservation is never released."""

    failing_case = "try-after-cancel"
    empty_cancel = accepts


class RunsTryAfterCancel(CorrectFence):
    failing_case = "try-after-cancel"
    late_try = runs


class AcceptsTryAfterCancel(CorrectFence):
    """Answers OK without running the handler."""

    failing_case = "try-after-cancel"
    late_try = accepts


class RunsConfirmWithoutTry(CorrectFence):
    failing_case = "confirm-without-try"
    confirm_without_try = runs


class AcceptsConfirmWithoutTry(CorrectFence):
    failing_case = "confirm-without-try"
    confirm_without_try = accepts


class RunsConfirmAfterCancel(CorrectFence):
    failing_case = "confirm-after-cancel"
    confirm_after_cancel = runs


class RunsCancelAfterConfirm(CorrectFence):
    failing_case = "cancel-after-confirm"
    cancel_after_confirm = runs


class AcceptsCancelAfterConfirm(CorrectFence):
    failing_case = "cancel-after-confirm"
    cancel_after_confirm = accepts


class IgnoresDeadline(CorrectFence):
    failing_case = "expired-try"

    def check_time(self, call: IncomingCall) -> None:
        pass


class RunsCancelAfterRefusal(CorrectFence):
    failing_case = "repeated-refusal"
    cancel_of_refused = runs


class RefusesCancelAfterRefusal(CorrectFence):
    failing_case = "repeated-refusal"
    cancel_of_refused = refuses


class KeepsEffectsOfRefusedTry(CorrectFence):
    """A refusal that does not roll back earlier effects."""

    failing_case = "repeated-refusal"

    def first_try(self, key: Any, handler: Handler) -> Answer:
        answer = super().first_try(key, handler)
        self.ledger["held"] += isinstance(answer, Refused)
        return answer


class ChangesRefusalReason(CorrectFence):
    failing_case = "repeated-refusal"

    def on_try(self, key: Any, handler: Handler) -> Answer:
        answer = super().on_try(key, handler)
        return Refused(f"no {now_us()}") if isinstance(answer, Refused) else answer


class ConcatenatesIds(CorrectFence):
    failing_case = "similar-ids"

    def key(self, call: IncomingCall) -> Any:
        return call.xid + call.branch_id


class ComparesIdsWithoutCase(CorrectFence):
    failing_case = "similar-ids"

    def key(self, call: IncomingCall) -> Any:
        return call.xid.lower(), call.branch_id.lower()


class IgnoresBranchId(CorrectFence):
    failing_case = "similar-ids"

    def key(self, call: IncomingCall) -> Any:
        return call.xid


class IgnoresXid(CorrectFence):
    failing_case = "similar-ids"

    def key(self, call: IncomingCall) -> Any:
        return call.branch_id


class RunsRepeatedDelivery(CorrectFence):
    failing_case = "duplicate-delivery"

    def on_deliver(self, key: Any, handler: Handler) -> Answer:
        result = handler(self.ledger, b"")
        assert isinstance(result, bytes)
        return Ok(result)


class RefusesRepeatedDelivery(CorrectFence):
    failing_case = "duplicate-delivery"

    def on_deliver(self, key: Any, handler: Handler) -> Answer:
        return Refused("no") if self.status(key) else super().on_deliver(key, handler)


class LosesRowsInCrash(CorrectFence):
    failing_case = "crash-between-calls"

    def crash(self) -> None:
        self.rows.clear()


class LosesConfirmedRowsInCrash(CorrectFence):
    failing_case = "crash-after-confirm"

    def crash(self) -> None:
        self.rows = {key: row for key, row in self.rows.items() if row[0] != "CONFIRMED"}


class LosesDeliveredRowsInCrash(LosesRowsInCrash):
    failing_case = "crash-after-delivery"


class CommitsEachStatement(CorrectFence):
    """Commits each statement of its handlers, like a connection in autocommit mode."""

    failing_case = "atomicity"
    rolls_back = False


class InspectsNothing(CorrectFence):
    failing_case = "inspect-branches"

    def inspect(self, query: InspectQuery) -> InspectedPage:
        return InspectedPage([], now_us(), 0, "")


class ListsNoChanges(CorrectFence):
    failing_case = "inspect-changes"

    def inspect(self, query: InspectQuery) -> InspectedPage:
        page = super().inspect(query)
        return page if query.branches else page._replace(rows=[])


class ForgetsSkip(CorrectFence):
    failing_case = "skip-branch"

    def skip(self, call: IncomingCall) -> SkipResult:
        result = super().skip(call)
        self.skipped.clear()
        return result


class SkipsFinishedOperation(CorrectFence):
    failing_case = "skip-branch"

    def skip(self, call: IncomingCall) -> SkipResult:
        return super().skip(call)._replace(closed=True)


class _Rendezvous:
    """Makes two concurrent calls read the same state."""

    def __init__(self) -> None:
        self._barrier = threading.Barrier(2)

    def wait(self) -> None:
        try:
            self._barrier.wait(timeout=0.05)
        except threading.BrokenBarrierError:
            self._barrier.reset()


class ReadsWithoutLock(CorrectFence):
    """Reads the row, then writes it without a lock in between."""

    failing_case = "concurrent-tries"
    racing: ClassVar[tuple[Operation, ...]] = (TRY,)
    # Status of the row for which concurrent calls race.
    raced_status: ClassVar[str] = ""

    def __init__(self) -> None:
        super().__init__()
        self._rendezvous = _Rendezvous()

    def answer(self, call: IncomingCall, handler: Handler) -> Answer:
        key = self.key(call)
        with self.lock:
            self.check_time(call)
            races = call.operation in self.racing and self.status(key) == self.raced_status
            seen = self.rows.get(key)
        if races:
            self._rendezvous.wait()
        with self.lock:
            if races and seen is None:
                self.rows.pop(key, None)
            elif races and seen is not None:
                self.rows[key] = seen
            return self.transacted(call, handler)


class RacesTryWithCancel(ReadsWithoutLock):
    """The same, for a Try and its Cancel."""

    failing_case = "concurrent-try-and-cancel"
    racing = (TRY, CANCEL)


class RacesCancelWithCancel(ReadsWithoutLock):
    """The same, for a Cancel that is retried while the first one runs."""

    failing_case = "concurrent-cancels"
    racing = (CANCEL,)
    raced_status = "TRIED"


class RacesDeliveryWithDelivery(ReadsWithoutLock):
    failing_case = "concurrent-deliveries"
    racing = (DELIVER,)


class RacesDeliveriesWithoutResult(CorrectFence):
    """Runs each call that overlaps with its duplicate, which only the effects show."""

    failing_case = "concurrent-deliveries"

    def answer(self, call: IncomingCall, handler: Handler) -> Answer:
        if call.slow_commit:
            with self.lock:
                return runs(self, self.key(call), handler)
        super().answer(call, handler)
        return Ok()


def all_subclasses(kind: type[CorrectFence]) -> list[type[CorrectFence]]:
    return [each for child in kind.__subclasses__() for each in (child, *all_subclasses(child))]


BROKEN_FENCES = all_subclasses(CorrectFence)


class Reserve:
    """Correct handlers."""

    def try_(self, call: trypact.Call[Any], ledger: Counter[str]) -> object:
        if call.request["pieces"] > ledger["free"]:
            raise trypact.Refuse("sold_out")
        ledger["free"] -= call.request["pieces"]
        ledger["held"] += call.request["pieces"]
        return trypact.PENDING if call.request.get("waits") else {"left": ledger["free"]}

    def confirm(self, call: trypact.Call[Any], ledger: Counter[str]) -> None:
        ledger["held"] -= call.request["pieces"]
        ledger["sold"] += call.request["pieces"]

    def cancel(self, call: trypact.Call[Any], ledger: Counter[str]) -> None:
        ledger["held"] -= call.request["pieces"]
        ledger["free"] += call.request["pieces"]


def notify(call: trypact.Call[Any], ledger: Counter[str]) -> int:
    ledger["notified"] += 1
    return ledger["notified"]


def stock_participant(fence: CorrectFence) -> trypact.Participant:
    """Return a new participant on the fence, as after a restart."""
    fence.crash()
    participant = trypact.Participant("stock", fence=fence)
    participant.tcc("reserve")(Reserve())
    participant.message("notify")(notify)
    return participant
