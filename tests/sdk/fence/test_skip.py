"""A skip closes a fence row without a handler, and reports whether the operation took effect."""

import itertools
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest
from trypact._call import IncomingCall, Ok, Refused
from trypact._database import retries
from trypact._enums import Kind, Operation
from trypact.errors import Refuse, SkippedBeforeCompletion
from trypact.fence import _rules as rules
from trypact.fence._columns import decode_row, encode_row
from trypact.fence._rules import Claim, SkipResult

from tests.sdk.fence import inventory as statements
from tests.sdk.fence.inventory import SHARING_SQLITE, Inventory, call
from tests.sdk.fence.old_rows import HOUR_US, done, on, pending
from tests.sdk.fence.stock import ALL_FENCES, Gate, Shop, in_all_modes, refused_by
from tests.support.calls import run_effect
from tests.support.cleanup import CLOSED, OPEN, clean_up
from tests.support.databases import ExternalEffects, RedisStock
from tests.support.mongodb_stock import MongoStock
from tests.support.waiting import SECONDS_MAX


@pytest.mark.parametrize(
    ("operation", "closed", "unchanged"),
    [
        ("try", "TRY_PENDING REFUSED", "TRIED CONFIRM_PENDING CONFIRMED CANCEL_PENDING CANCELLED"),
        (
            "confirm",
            "TRY_PENDING TRIED REFUSED CONFIRM_PENDING",
            "CONFIRMED CANCEL_PENDING CANCELLED",
        ),
        (
            "cancel",
            "TRY_PENDING TRIED CANCEL_PENDING",
            "REFUSED CONFIRM_PENDING CONFIRMED CANCELLED",
        ),
        ("deliver", "DELIVER_PENDING REFUSED", "DELIVERED"),
    ],
)
def test_skip_closes_a_row_unless_it_excludes_the_operation(
    operation: str, closed: str, unchanged: str
) -> None:
    skipped = call(operation)
    stored = partial(decode_row, skipped.action, skipped.kind, result=b"7", reason="", details=None)
    final = rules.DONE_STATUS[skipped.operation]

    for status in unchanged.split():
        assert rules.skip(Claim(skipped, stored(status))) == ((False, status), stored(status))
    for status, before in {"MISSING": None, **{s: stored(s) for s in closed.split()}}.items():
        result, row = rules.skip(Claim(skipped, before))
        columns = encode_row(row)
        assert result == (True, status)
        assert columns[2:] == (final, b"7" if before else b"", "", f'{{"skipped_from":"{status}"}}')
        assert rules.skip(Claim(skipped, decode_row(*columns))) == (result, row)
        # The row of a message belongs to each action of its participant.
        action = "other.reserve" if skipped.kind is Kind.MESSAGE else "inventory.other"
        for other in (skipped._replace(action=action), skipped._replace(kind=Kind.NOTICE)):
            assert rules.skip(Claim(other, row)) == ((False, None), row)


@pytest.mark.parametrize("previous", ["MISSING", "TRY_PENDING", "REFUSED", "TRIED"])
def test_try_after_a_skipped_confirm_succeeds_only_if_it_had_succeeded(previous: str) -> None:
    row = rules.Row("inventory.reserve", "tcc", rules.Status.CONFIRMED, b"7", skipped_from=previous)

    outcome = rules.resolve(Claim(call("try"), row), 0)

    assert outcome is not None
    assert isinstance(outcome.result, Ok if previous == "TRIED" else Refused)


class Race:
    """A call and its skip on two threads. The call's handler sells one piece."""

    def __init__(self, shop: Shop, incoming: IncomingCall, *, fails: bool) -> None:
        self._shop = shop
        self._incoming = incoming
        self._fails = fails

    def sell(self, handle: Any) -> bytes:
        self._shop.store.change(handle, sold=1)
        return b""

    def run(self, *, skip_is_first: bool) -> tuple[SkipResult, object]:
        """Start the second while the first has claimed the row; return both of their results."""
        shop, incoming, gate = self._shop, self._incoming, Gate()
        hold: Any = gate.hold

        def handler(handle: Any) -> bytes:
            (self.sell if skip_is_first else hold(self.sell))(handle)
            if self._fails:
                raise RuntimeError("a bug")
            return b""

        def start_call() -> Any:
            return shop.start(incoming.operation, handler, xid=incoming.xid, kind=incoming.kind)

        with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as thread:
            start_skip = partial(thread.submit, shop.fence.skip, incoming)
            if skip_is_first:
                patch.setattr(rules, "skip", hold(rules.skip))
            first: Future[Any] = start_skip() if skip_is_first else start_call()
            assert gate.inside.wait(SECONDS_MAX)
            waits_or_has_ended = self._waiting(patch, skip_is_first)
            second: Future[Any] = start_call() if skip_is_first else start_skip()
            second.add_done_callback(lambda _: waits_or_has_ended.set())
            assert waits_or_has_ended.wait(SECONDS_MAX)
            gate.open()
            skip, answer = (first, second) if skip_is_first else (second, first)
            return skip.result(SECONDS_MAX), answer.exception(SECONDS_MAX) or answer.result()

    def _waiting(self, patch: pytest.MonkeyPatch, skip_is_first: bool) -> threading.Event:
        """Return an event that the second thread sets if it has to wait for the first."""
        store = self._shop.store
        event = threading.Event()
        if isinstance(store, MongoStock):
            # The fence pauses after each write conflict.
            sleep = retries.sleep

            def pause(seconds: float, *, is_async: bool) -> None:
                event.set()
                sleep(seconds, is_async=is_async)

            patch.setattr(retries, "sleep", pause)
            return event
        # Neither Redis nor the handler of an external effect holds a lock.
        if isinstance(store, RedisStock) or (
            isinstance(store, ExternalEffects) and not skip_is_first
        ):
            return event
        return store.arrivals(1)


@pytest.mark.long
@pytest.mark.parametrize("shop", in_all_modes(ALL_FENCES), indirect=True)
def test_skip_reports_the_truth_when_it_races_with_its_operation(shop: Shop) -> None:
    # One test, because the stores take longer to create than to check.
    for operation, skip_is_first, fails in itertools.product(
        Operation, (False, True), (False, True)
    ):
        xid = f"{operation},{skip_is_first=},{fails=}"
        incoming = call(operation, xid)
        has_try = operation in (Operation.CONFIRM, Operation.CANCEL)
        if has_try:
            shop.run("try", done, xid=xid)
        sold_before = shop.stock[2]
        race = Race(shop, incoming, fails=fails)

        result, answer = race.run(skip_is_first=skip_is_first)

        sold = shop.stock[2] - sold_before
        # The first claim wins, but in Redis the first commit does.
        call_wins = skip_is_first == isinstance(shop.store, RedisStock)
        if call_wins and isinstance(shop.store, ExternalEffects):
            assert (sold, result) == (1, (True, rules.PENDING_STATUS[operation])), xid
        elif call_wins and not fails:
            assert (sold, result) == (1, (False, rules.DONE_STATUS[operation])), xid
        else:
            assert (sold, result) == (0, (True, "TRIED" if has_try else "MISSING")), xid
        assert isinstance(answer, Ok) != result.closed, xid
        for is_replay in (False, True):
            late = shop.run(operation, race.sell, xid=xid, kind=incoming.kind, is_replay=is_replay)
            assert refused_by(late) == "BRANCH_SKIPPED" if result.closed else late == Ok(), xid
        assert (shop.fence.skip(incoming), shop.stock[2]) == (result, sold_before + sold), xid


@on(*ALL_FENCES)
def test_skipped_row_rejects_completions_and_lasts_for_a_new_retention(shop: Shop) -> None:
    shop.run("try")
    shop.run("confirm", pending)
    shop.clock_us += 2 * HOUR_US

    assert shop.fence.skip(call("confirm")) == (True, "CONFIRM_PENDING")

    with pytest.raises(SkippedBeforeCompletion, match="an operator has skipped the branch"):
        run_effect(shop.fence, "x", "b", "confirm", shop.move_confirm)
    assert {refused_by(shop.run(each)) for each in ("confirm", "cancel")} == {"BRANCH_SKIPPED"}
    assert shop.run("try") == Ok(b"result of run 1")
    assert (shop.status, shop.stock) == ("CONFIRMED", (8, 2, 0))
    assert clean_up(shop.fence, {"x": CLOSED}).selected == 0
    shop.clock_us += 2 * HOUR_US
    assert clean_up(shop.fence, {"x": OPEN}).selected == 0
    clean_up(shop.fence, {"x": CLOSED})
    assert not shop.store.keys()


@on("sqlite")
def test_fence_does_not_take_the_reason_of_a_refusal_for_a_skip(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        raise Refuse("skipped: TRIED")

    assert shop.run("try", refuse) == shop.run("try") == Refused("skipped: TRIED")


# Only PostgreSQL runs a lone statement in one round trip.
@statements.on([SHARING_SQLITE, "postgresql", "asyncpg"])
def test_statements_refuse_skipped_rows_alone_and_in_a_group(inventory: Inventory) -> None:
    inventory.answers(call("try", "confirm"), call("try", "cancel"))
    # The xid of each branch is its skipped operation.
    operations = ("try", "confirm", "cancel")
    for xid in operations:
        assert inventory.store.fence.skip(call(xid, xid)).closed
    rows = "SELECT xid, status, details FROM trypact_fence ORDER BY xid"
    skipped = inventory.sql(rows)

    for operation in operations:
        late = [
            call(operation, xid) for xid in operations if (operation, xid) != ("try", "confirm")
        ]
        for calls in (late, *zip(late, strict=True)):
            assert set(map(refused_by, inventory.answers(*calls))) == {"BRANCH_SKIPPED"}

    assert (inventory.store.stock(), inventory.sql(rows)) == ((6, 4, 0), skipped)
