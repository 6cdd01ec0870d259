"""`trypact reconcile`: compares the journal with the fences of participants, and repairs both."""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import click
from rich.console import Console
from rich.progress import Progress
from trypact._shared.protocol.limits import BRANCHES_MAX
from trypact.v1 import admin_pb2
from trypact.v1.admin_pb2 import REPAIR_OUTCOME_FAILED, RepairTransactionResponse
from trypact.v1.registry_pb2 import ListParticipantsRequest
from trypact.v1.transaction_pb2 import FAILURE_NO_HANDLER

from trypact_coordinator.admin_client import AdminClient
from trypact_coordinator.cli.connection import (
    call,
    call_with_retries,
    connected,
    duration_ms,
    period_start,
    remote_options,
)
from trypact_coordinator.cli.errors import NOT_FOUND, PARTLY_DONE, CommandError
from trypact_coordinator.cli.output import Column, Format, output_option, print_rows, print_table
from trypact_coordinator.cli.replay import LostOperation, Replayer
from trypact_coordinator.cli.tx.actions import user_name
from trypact_coordinator.core.reconciliation import is_half_done
from trypact_coordinator.core.transaction import FenceStatus, Kind, fence_of
from trypact_coordinator.duration_syntax import write_ms
from trypact_coordinator.message_fields import (
    branch_state_name,
    enum_name,
    fence_name,
    kind_name,
    micros,
    operation_name,
)
from trypact_coordinator.text import plural

_NOTHING_COMPARED = "nothing was compared"
# A request may wait for two instances of a participant, or for a slow handler.
_TIMEOUT_MS_MIN = 60_000
# Ends the comparison with a participant that never returns its last page.
_FENCE_PAGES_MAX = 100_000
# Stands for the lost transactions whose fences show an end. They need no repair.
_LOST_AND_COMPLETE = "LOST_AND_COMPLETE"
_SKIPPED = "SKIPPED_BRANCH"
_LOST_SKIP = "LOST_SKIP"
_NO_DIFFERENCES = (_LOST_AND_COMPLETE, _SKIPPED)
_UNREPAIRED = ("STUCK", "PENDING", "FAILED")
_REPAIRS = {
    "LOST_OPERATIONS": "replays them with --action",
    "LOST_DECISION": "follows the decision that the fences show",
    "CONTRADICTION": "makes the transaction stuck, for an operator",
    "LOST_BRANCH": "adds the branch as stuck, after the decision",
    "LOST_TRANSACTION": "adds the transaction as stuck, for an operator",
    _SKIPPED: "does nothing; an operator has skipped it",
    _LOST_SKIP: "does nothing; repeat the skip and the correction",
    _LOST_AND_COMPLETE: "does nothing; undelivered messages are lost",
}


@click.command()
@click.option(
    "--since",
    "start",
    type=period_start,
    default="1d",
    metavar="TIME",
    help="Compare the transactions that were active within this duration, or since this date or "
    "time. [default 1d]",
)
@click.option(
    "--age-max",
    type=duration_ms,
    metavar="DURATION",
    help="Leave out older transactions, even if one of their timers or retries ran within --since. "
    "It saves time with a large journal.",
)
@click.option("--participant", default="", metavar="NAME", help="Compare only this participant.")
@click.option("--apply", is_flag=True, help="Repair the differences. Needs --reason.")
@click.option(
    "--action",
    "actions",
    multiple=True,
    metavar="ACTION",
    help="With --apply, replay the lost operations of this action. Can be repeated.",
)
@click.option(
    "--ignore-result",
    "ignored_results",
    multiple=True,
    metavar="ACTION",
    help="Allow replays of this action to return a different result than the original call. Can be "
    "repeated.",
)
@click.option("--reason", default="", metavar="TEXT", help="Reason to record in the audit log.")
@click.option(
    "--differences-max",
    type=click.IntRange(1),
    default=200_000,
    metavar="NUMBER",
    help="Report a participant as not checked if more than this many branches of its fence are "
    "missing from the journal. Limits memory use. [default 200000]",
)
@output_option
@remote_options
def reconcile(
    start: timedelta | datetime,
    age_max: int | None,
    participant: str,
    apply: bool,
    actions: tuple[str, ...],
    ignored_results: tuple[str, ...],
    reason: str,
    differences_max: int,
    output: Format,
    server: str,
    timeout: int,
) -> None:
    """Compare the journal with the fences of the participants, after a restore or a failover.

    Prints the differences by kind; `-o wide` and the other formats list each branch. Nothing
    changes without --apply, which is safe to rerun. It replays only the named actions, and then
    compares again. The exit code is 6 if a difference remains, if anything was not checked, or if
    --since reaches beyond the journal's retention or begins after a loss of its history.
    LOST_AND_COMPLETE does not count as a difference: the journal lacks the transaction, but its
    fences show that it has ended. Nor does SKIPPED_BRANCH, a branch that an operator has skipped.
    """
    if apply and not reason.strip():
        raise click.UsageError("--apply needs --reason")
    if (actions and not apply) or not set(ignored_results) <= set(actions):
        raise click.UsageError("--action needs --apply, and --ignore-result needs its --action")
    with connected(server, max(timeout, _TIMEOUT_MS_MIN)) as client:
        now = _journal_time(client)
        since = _length_ms(start, now)
        began_after = max(now - max(age_max, since) * 1_000, 0) if age_max else 0
        begin = partial(
            _Run, client, now, now - since * 1_000, began_after, participant, differences_max
        )
        run, unrepaired = begin(), 0
        with _progress() as progress:
            run.compare(progress, actions)
        _print_differences(run, output, apply)
        if apply:
            with _progress() as progress:
                unrepaired = run.repair(reason, actions, ignored_results, progress)
                run = begin()
                run.compare(progress)
            click.echo(f"Differences after the repair: {_count(run.repairable())}.", err=True)
    _require_agreement(run, unrepaired)
    if 0 < run.retention_ms < since:
        kept = write_ms(run.retention_ms)
        cause = (
            f"--since reaches beyond the journal's retention of {kept}; transactions that ended "
            "earlier are pruned, so their operations were neither compared nor replayed"
        )
        fix = f"If the backup is older, check that time by hand. Otherwise use `--since {kept}`."
        raise CommandError("the comparison is incomplete", cause, fix, PARTLY_DONE)
    if run.misses_loss():
        cause = (
            "no transaction in the compared period is from before the loss, so the alert remains"
        )
        fix = "Rerun the command with a longer --since."
        raise CommandError("the comparison may miss lost transactions", cause, fix, PARTLY_DONE)


def _length_ms(start: timedelta | datetime, now: int) -> int:
    """Return the length of the period from `start` until the journal's time `now`."""
    if isinstance(start, datetime):
        return max(now // 1_000 - int(start.timestamp() * 1_000), 0)
    return start // timedelta(milliseconds=1)


def _journal_time(client: AdminClient) -> int:
    """Return the journal's time, because this machine's clock could shorten the period.

    The call is not retried, so that a wrong address is reported at once.
    """
    return micros(call(client, ListParticipantsRequest(), _NOTHING_COMPARED), "now")


class _Run:
    """One comparison, and the repair of its differences."""

    def __init__(
        self,
        client: AdminClient,
        now: int,
        since: int,
        began_after: int,
        participant: str,
        differences_max: int,
    ) -> None:
        self._client = client
        self._differences_max = differences_max
        self._now = now
        self._since = max(since, 0)
        self._began_after = began_after
        self.participant = participant
        # The JSON of each difference, by xid and branch id.
        self.differences: dict[tuple[str, str], dict[str, Any]] = {}
        self.transactions = 0
        self.unchecked: dict[str, Any] = {}
        self.cleaned: Counter[str] = Counter()
        self.removed: set[str] = set()
        self.loss = ""
        self.retention_ms = 0
        self._covers_loss = False
        # The repairs, by unit and outcome.
        self._outcomes: Counter[tuple[str, str]] = Counter()

    def compare(self, progress: Progress, actions: Sequence[str] = ()) -> None:
        """Compare the journal with the fences, and then each fence with the journal."""
        names = self._participants(actions)
        task = progress.add_task("journal", total=self._now - self._since)
        for page in self._pages(participant=self.participant, began_after_us=self._began_after):
            self.differences |= _views(page)
            self.transactions += page.compared
            oldest_at = micros(page, "oldest_at") if page.next_cursor else 0
            progress.update(task, completed=self._now - max(oldest_at, self._since))
            if 0 < oldest_at < self._since:
                hours = (self._now - oldest_at) / 3.6e9
                progress.update(task, description=f"journal, timers of {hours:.1f} h ago")
        task = progress.add_task("fences", total=len(names))
        for name in names:
            if name not in self.unchecked:
                progress.update(task, description=f"fence of {name}")
                self._compare_fence(name)
            progress.advance(task)
        self._mark_complete_transactions()

    def _compare_fence(self, name: str) -> None:
        # The participant chooses its rows and cursors, so their memory needs a limit.
        found: dict[tuple[str, str], dict[str, Any]] = {}
        cursors: set[int] = set()
        for page in self._pages(participant=name, from_fence=True):
            found |= _views(page)
            if len(found) > self._differences_max:
                error = (
                    f"its fence has more than {self._differences_max} differences; if that is "
                    "plausible, raise --differences-max"
                )
                self.unchecked[name] = admin_pb2.UncheckedFence(participant=name, error=error)
                return
            if hash(page.next_cursor) in cursors or len(cursors) == _FENCE_PAGES_MAX:
                error = f"Inspect has repeated a cursor, or has more than {_FENCE_PAGES_MAX} pages"
                self.unchecked[name] = admin_pb2.UncheckedFence(participant=name, error=error)
                break
            cursors.add(hash(page.next_cursor))
        self.differences |= found

    def _participants(self, actions: Sequence[str]) -> list[str]:
        """Return the participants to compare. Raises CommandError if they lack an action."""
        failure = _NOTHING_COMPARED
        listed = call_with_retries(self._client, ListParticipantsRequest(), failure).participants
        listed = [each for each in listed if self.participant in ("", each.name)]
        if self.participant and not listed:
            cause = f"no participant {self.participant!r} is registered"
            fix = "Check the name with `trypact participant list`, or start the participant."
            raise CommandError(failure, cause, fix, NOT_FOUND)
        served = {f"{each.name}.{action.verb}" for each in listed for action in each.actions}
        if unknown := ", ".join(sorted(set(actions) - served)):
            cause = f"no compared participant serves the action {unknown}"
            fix = "Copy the name from the output of the command without --apply."
            raise CommandError(failure, cause, fix, NOT_FOUND)
        return [each.name for each in listed]

    def _call(self, request: Any, subject: str, parts: Callable[[Any], Sequence[Any]]) -> Any:
        """Send a request, and retry it while a part of its response has a transient error."""

        def needs_retry(response: Any) -> bool:
            return any(part.is_transient for part in parts(response))

        return call_with_retries(self._client, request, f"the {subject} is incomplete", needs_retry)

    def _pages(self, **fields: Any) -> Iterator[Any]:
        request = admin_pb2.CompareFencesRequest(**fields)
        request.since.FromMicroseconds(self._since)
        while True:
            request.skipped[:] = self.unchecked
            page = self._call(request, "comparison", lambda page: page.unchecked)
            self.unchecked |= {each.participant: each for each in page.unchecked}
            self.cleaned.update(dict(page.cleaned))
            self.removed.update(page.removed)
            self.loss, self.retention_ms = page.loss, page.retention_ms
            self._covers_loss |= page.covers_loss
            yield page
            if not page.next_cursor:
                return
            request.cursor = page.next_cursor

    def _mark_complete_transactions(self) -> None:
        for rows in _by_xid(self.differences.values(), "LOST_TRANSACTION").values():
            found = [(Kind[row["branch_kind"]], FenceStatus[row["fence"]]) for row in rows]
            if not is_half_done(found):
                for row in rows:
                    row["kind"] = _LOST_AND_COMPLETE

    def repairable(self) -> list[dict[str, Any]]:
        """Return the differences that need a repair."""
        return [row for row in self.differences.values() if row["kind"] not in _NO_DIFFERENCES]

    def unanswered(self) -> list[str]:
        """Return the participants that were not checked, although they may have Inspect."""
        return [name for name, why in self.unchecked.items() if why.failure != FAILURE_NO_HANDLER]

    def misses_loss(self) -> bool:
        """Whether the journal may have lost transactions from before the compared time."""
        return bool(self.loss) and not (self._covers_loss or self.participant)

    def repair(
        self, reason: str, actions: Sequence[str], ignored: Sequence[str], progress: Progress
    ) -> int:
        """Repair the differences, and print the outcomes; return the number of failed repairs."""
        signed: dict[str, Any] = {"reason": reason, "actor": user_name()}
        lost, outcomes = _by_xid(self.differences.values(), "LOST_TRANSACTION"), self._outcomes
        for fields in progress.track([*self._resolutions()], description="repair"):
            request = admin_pb2.RepairTransactionRequest(**fields, **signed)
            self._record("transaction", request.xid, self._send(request, request.xid in lost))
        replays = [*self._replays(actions, ignored)]
        advance = partial(progress.advance, progress.add_task("replay", total=len(replays)))
        Replayer(partial(self._replay, signed), advance).run(replays)
        for each in replays:
            if each.result is None:
                outcomes["operation", "NOT_ATTEMPTED"] += 1
            else:
                self._record("operation", each.item["xid"], each.result)
        counts = (
            f"{plural(n, unit)} {name.lower().replace('_', ' ')}"
            for (unit, name), n in (+outcomes).items()
        )
        click.echo(f"Repairs: {', '.join(counts) or 'none'}.", file=sys.stderr)
        totals = Counter(name for _, name in outcomes.elements())
        left = totals["PENDING"] + totals["FAILED"] + totals["NOT_ATTEMPTED"]
        if self._covers_loss and not (left or self.participant or self.unanswered()):
            accept = admin_pb2.AcceptLossRequest(**signed)
            call_with_retries(self._client, accept, "the alert was not ended")
            click.echo("The alert for lost history ends.", file=sys.stderr)
        return left + totals["STUCK"]

    def _replay(self, signed: dict[str, Any], page: Sequence[Any]) -> Sequence[Any]:
        """Replay a page of one fence; return the results of its first operations."""
        request = admin_pb2.ReplayOperationsRequest(items=page, **signed)
        results = self._call(request, "repair", lambda response: response.results[:1]).results
        # A later operation with a transient error begins the next page, and is retried there.
        return [each for each in results if not each.is_transient] or list(results)

    def _record(self, unit: str, xid: str, result: Any) -> None:
        """Count a repair, and print it unless it has succeeded."""
        outcome = enum_name(admin_pb2.RepairOutcome.DESCRIPTOR, result.outcome)
        self._outcomes[unit, outcome] += 1
        if outcome in _UNREPAIRED:
            why = f": {result.reason}" if result.reason else ""
            click.echo(f"{xid}: {outcome.lower()}{why}", file=sys.stderr)

    def _send(self, request: Any, is_lost: bool) -> Any:
        if len(request.lost_branches) > BRANCHES_MAX:
            # The coordinator would reject the request, which would end the other repairs too.
            why = f"the fences have more than {BRANCHES_MAX} branches of it"
            return RepairTransactionResponse(outcome=REPAIR_OUTCOME_FAILED, reason=why)
        if is_lost and (self.participant or self.unanswered()):
            # An operator would decide it without the other branches, which may show the decision.
            why = "adding it needs the answers of all participants, and no --participant"
            return RepairTransactionResponse(outcome=REPAIR_OUTCOME_FAILED, reason=why)
        return self._call(request, "repair", lambda response: [response])

    def _resolutions(self) -> Iterator[dict[str, Any]]:
        kinds = _REPAIRS.keys() - {"LOST_OPERATIONS", _LOST_SKIP, *_NO_DIFFERENCES}
        for xid, rows in _by_xid(self.differences.values(), *kinds).items():
            lost = [
                {"participant": row["participant"], "branch_id": row["branch_id"]}
                for row in rows
                if row["journal"] is None
            ]
            yield {"xid": xid, "lost_branches": lost}

    def _replays(self, actions: Sequence[str], ignored: Sequence[str]) -> Iterator[LostOperation]:
        """Yield the lost operations of these actions, oldest first."""
        rows = [row for row in self.differences.values() if row["action"] in actions]
        replays = [(each, row) for row in rows for each in row["replays"]]
        # Participants may share a database, so the order is kept between them too.
        for replay, row in sorted(replays, key=lambda pair: pair[0]["at_us"]):
            item = {
                "xid": row["xid"],
                "branch_id": row["branch_id"],
                "operation": f"OPERATION_{replay['operation'].upper()}",
                "ignore_result": row["action"] in ignored,
            }
            yield LostOperation(fence_of(row["participant"], row["database"]), item)


def _by_xid(rows: Any, *kinds: str) -> dict[str, list[dict[str, Any]]]:
    grouped: dict[str, list[dict[str, Any]]] = {}
    for row in rows:
        if row["kind"] in kinds:
            grouped.setdefault(row["xid"], []).append(row)
    return grouped


def _views(page: Any) -> dict[tuple[str, str], dict[str, Any]]:
    return {(each.xid, each.branch_id): _view(each) for each in page.differences}


def _view(difference: Any) -> dict[str, Any]:
    return {
        "kind": enum_name(admin_pb2.DifferenceKind.DESCRIPTOR, difference.kind),
        "xid": difference.xid,
        "branch_id": difference.branch_id,
        "branch_kind": kind_name(difference.branch_kind).upper(),
        "participant": difference.action.partition(".")[0],
        "action": difference.action,
        "database": difference.database,
        "journal": branch_state_name(difference.state) if difference.state else None,
        "fence": fence_name(difference.fence),
        "replays": [
            {"operation": operation_name(each.operation), "at_us": micros(each, "at")}
            for each in difference.replays
        ],
    }


def _progress() -> Progress:
    console = Console(stderr=True)
    return Progress(console=console, transient=True, disable=not console.is_terminal)


def _print_differences(run: _Run, output: Format, is_applied: bool) -> None:
    rows = sorted(run.differences.values(), key=lambda row: (row["kind"], row["xid"]))
    if output is not Format.TABLE:
        columns = [*map(_column, ("xid", "branch_id", "action", "kind", "journal", "fence"))]
        columns += [_column("database")] if any(row["database"] for row in rows) else []
        print_rows(output, rows, columns, id_of=lambda row: row["xid"], empty="", view=dict)
    elif rows:
        _print_summary(rows, is_applied)
    label = "Differences before the repair" if is_applied else "Differences"
    notes = [f"Transactions compared: {run.transactions}. {label}: {_count(run.repairable())}."]
    if complete := [row for row in rows if row["kind"] == _LOST_AND_COMPLETE]:
        fences = "the fences that were read" if run.participant or run.unchecked else "the fences"
        notes.append(f"Lost by the journal, but complete in {fences}: {_count(complete)}.")
    if skipped := [row for row in rows if row["kind"] == _SKIPPED]:
        notes.append(f"Skipped by an operator: {_count(skipped)}.")
        notes.append(
            "A skip runs no handler, even if the fence then shows CONFIRMED or CANCELLED. "
            "`trypact tx explain XID` shows whether the data needs a correction."
        )
    notes += [f"Not checked: {name}: {why.error}" for name, why in sorted(run.unchecked.items())]
    notes += [
        f"Not checked: {name}: {count} of its branches are older than its fence or its cleanup."
        for name, count in sorted(run.cleaned.items())
    ]
    if run.removed:
        notes.append(f"Removed participants are left out: {', '.join(sorted(run.removed))}.")
    if run.loss:
        notes.append(f"Alert: {run.loss}")
    click.echo("\n".join(notes), err=True)


def _count(rows: Sequence[dict[str, Any]]) -> str:
    if not rows:
        return "none"
    transactions = plural(len({row["xid"] for row in rows}), "transaction")
    replays = sum(len(row["replays"]) for row in rows)
    lost = f", with {plural(replays, 'lost operation')}" if replays else ""
    return f"{plural(len(rows), 'branch', 'branches')} of {transactions}{lost}"


def _column(key: str) -> Column:
    return key.upper(), lambda row: row[key] or "MISSING"


def _print_summary(rows: Sequence[dict[str, Any]], is_applied: bool) -> None:
    groups: dict[tuple[str, ...], list[str]] = {}
    for row in rows:
        action = " in ".join(filter(None, (row["action"], row["database"])))
        key = (row["kind"], action, row["journal"] or "MISSING", row["fence"])
        groups.setdefault(key, []).append(row["xid"])
    header = ("KIND", "ACTION", "JOURNAL", "FENCE", "BRANCHES", "EXAMPLE", "REPAIR")
    lines = [(*key, str(len(ids)), ids[0], _REPAIRS[key[0]]) for key, ids in sorted(groups.items())]
    end = -1 if is_applied else None
    print_table(header[:end], [line[:end] for line in lines])


def _require_agreement(run: _Run, unrepaired: int) -> None:
    """Raise CommandError if a difference may remain."""
    if unanswered := run.unanswered():
        cause = f"these participants were not checked: {', '.join(unanswered)}"
        fix = (
            "Fix the causes above, and rerun the command. If a participant is gone for good, "
            "run `trypact participant remove NAME --force`."
        )
        raise CommandError("the comparison is incomplete", cause, fix, PARTLY_DONE)
    rows = run.repairable()
    if unrepaired:
        cause = f"repairs that have failed, are pending or need an operator: {unrepaired}"
        fix = (
            "Fix the causes above and those that `trypact tx stuck` lists, and rerun the command. "
            "Skip a branch before you correct it by hand, or the next run applies it too. "
            "If another result is harmless, add `--ignore-result ACTION`."
        )
    elif any(row["kind"] != _LOST_SKIP for row in rows):
        cause = f"differences in {_count(rows)}"
        fix = "Check them with `-o wide`, then add `--apply --reason TEXT`."
        if actions := sorted({row["action"] for row in rows if row["replays"]}):
            fix = (
                "A replay is right only if the business data lacks these operations too, as after "
                "a restore; if only the fence is new or empty, it applies them twice. Check that, "
                'and "Replayed handlers" in docs/how-to/back-up-and-restore.md. Then add `--apply '
                f"--reason TEXT`, and `--action` for each safe one of: {', '.join(actions)}."
            )
        if any(row["kind"] == "LOST_TRANSACTION" for row in rows):
            fix = (
                "First let the initiators retry the requests of LOST_TRANSACTION; `-o wide` lists "
                "the xids. Only then add `--apply --reason TEXT`, because these requests are "
                "rejected afterwards, and you must complete the transactions by hand."
            )
    elif rows:
        cause = f"the fences have lost the skips of {_count(rows)}"
        fix = (
            "Repeat `trypact tx skip-branch` for each LOST_SKIP that `-o wide` lists, and then "
            "the correction by hand if the data lacks it."
        )
    elif names := ", ".join(sorted({*run.unchecked, *run.cleaned})):
        cause = f"the fence has no Inspect, or has been replaced or cleaned up since: {names}"
        fix = "Check their data by hand, or narrow the comparison with --since or --participant."
        raise CommandError("the comparison is incomplete", cause, fix, PARTLY_DONE)
    else:
        return
    raise CommandError("the journal and the fences differ", cause, fix, PARTLY_DONE)
