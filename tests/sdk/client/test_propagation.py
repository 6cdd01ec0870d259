"""The ids of calls and branches in a transaction that spans several services."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
import trypact
from trypact import errors, tcc
from trypact._client.outgoing_call import OutgoingCall
from trypact._client.propagation import (
    CALL_ID_BYTES_MAX,
    TransactionContext,
    bind_transaction,
    current_transaction,
    extract,
)
from trypact._shared.protocol.limits import BRANCH_ID_BYTES_MAX

from tests.support.waiting import SECONDS_MAX

RESERVE = "/shop.Inventory/Reserve"


def test_propagation_gives_calls_and_branches_unique_ids() -> None:
    transaction = TransactionContext("17")

    assert transaction.with_id(tcc("stock.reserve")).id == "reserve"
    assert [transaction.register_call(RESERVE).id for _ in range(3)] == [
        "Reserve",
        "Reserve-2",
        "Reserve-3",
    ]
    assert (
        transaction.register_call(RESERVE, "first").id
        == transaction.register_call(RESERVE, "first").id
        == "first"
    )
    assert transaction.register_call(RESERVE, "Reserve-4").id == "Reserve-4"
    assert transaction.register_call(RESERVE).id == "Reserve-5"


def test_propagation_prefixes_ids_with_the_call_id() -> None:
    incoming = TransactionContext("17", "Reserve")
    one, two = incoming.with_id(tcc("a.hold")), incoming.with_id(tcc("a.hold", after=["hold"]))

    assert (one.id, two.id, two.after) == ("Reserve/hold", "Reserve/hold-2", ("Reserve/hold",))
    assert incoming.with_id(tcc("a.hold", id="fee")).id == "Reserve/fee"
    assert incoming.register_call(RESERVE).id == "Reserve/Reserve"
    assert incoming.register_call(RESERVE, "first").id == "Reserve/first"


def test_propagation_rejects_duplicate_branch_id() -> None:
    incoming = TransactionContext("17", "Reserve")
    incoming.with_id(tcc("a.hold", id="fee"))

    with pytest.raises(errors.BranchConflict, match="Reserve/fee"):
        incoming.with_id(tcc("a.hold", id="fee"))


def test_propagation_shortens_ids_of_deeply_nested_calls() -> None:
    ids = [TransactionContext("17").register_call("x" * 32).id]
    for _ in range(3):
        ids.append(TransactionContext("17", ids[-1]).register_call(RESERVE).id)
        named = TransactionContext("17", ids[-1]).with_id(tcc(f"a.{'v' * 64}"))
        assert named.id.startswith(f"{ids[-1]}/")
        assert ids[-1].startswith(f"{ids[-2]}/")
        assert len(named.id) <= BRANCH_ID_BYTES_MAX

    # Another process derives the same ids.
    assert TransactionContext("17", ids[-2]).register_call(RESERVE).id == ids[-1]
    with pytest.raises(errors.InvalidRequest, match=f"too deeply.* {CALL_ID_BYTES_MAX} bytes"):
        TransactionContext("17", ids[-1]).register_call(RESERVE)


def test_propagation_ids_are_unique_across_threads() -> None:
    transaction, started = TransactionContext("17"), threading.Barrier(8)

    def add(_: int) -> list[str]:
        started.wait(SECONDS_MAX)
        return [transaction.with_id(tcc("stock.reserve")).id for _ in range(100)]

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(8) as threads:
            ids = [each for added in threads.map(add, range(8)) for each in added]
    finally:
        sys.setswitchinterval(interval)

    assert len(set(ids)) == len(ids) == 800


def test_propagation_ignores_the_case_of_header_names() -> None:
    transaction = extract([("Trypact-Xid", "17"), ("Trypact-Call", "first"), ("Host", "shop")])

    assert transaction is not None
    assert (transaction.xid, transaction.call_id) == ("17", "first")


def test_call_is_settled_by_an_unambiguous_grpc_status() -> None:
    transaction = TransactionContext("17")
    call = OutgoingCall(transaction, RESERVE)
    call.set_status(grpc.StatusCode.UNAVAILABLE)

    assert f"the call '{RESERVE} (UNAVAILABLE)' has no definite status" in transaction.obstacles()
    call.set_status(grpc.StatusCode.NOT_FOUND)
    assert not transaction.obstacles()
    call.set_status(grpc.StatusCode.UNAVAILABLE)  # of the same call, sent twice at once
    assert transaction.obstacles()


@pytest.mark.parametrize("status", [200, 204, 303, 400, 404, 409, 429, 499])
def test_http_call_is_settled_by_an_unambiguous_status(status: int) -> None:
    transaction = TransactionContext("17")
    OutgoingCall(transaction, "inventory/reserve").set_status(status)

    assert not transaction.obstacles()


@pytest.mark.parametrize("status", [0, 100, 408, 500, 502, 503, 504, 599, 999])
def test_http_call_is_not_settled_by_an_ambiguous_status(status: int) -> None:
    transaction = TransactionContext("17")
    call = OutgoingCall(transaction, "inventory/reserve")
    call.set_status(status)

    assert "the call 'inventory/reserve" in transaction.obstacles()
    call.set_status(200)
    assert not transaction.obstacles()


def test_http_call_rejects_a_status_that_is_not_a_number() -> None:
    transaction = TransactionContext("17")
    call: Any = OutgoingCall(transaction, "reserve")
    for response in (None, object()):
        with pytest.raises(TypeError):
            call.set_status(response)

    assert "the call 'reserve' has no definite status" in transaction.obstacles()


def test_http_call_id_has_the_prefix_of_the_incoming_call() -> None:
    incoming = TransactionContext("17", "Order")
    first = OutgoingCall(incoming, "https://inventory/reserve")

    ids = {"trypact-xid": "17", "trypact-call": "Order/reserve", "trypact-run": incoming.run_id}
    assert first.headers == ids
    assert OutgoingCall(incoming, "reserve").headers["trypact-call"] == "Order/reserve-2"
    assert repr(first) == "<OutgoingCall Order/reserve of 17>"


def test_each_delivery_of_a_call_is_a_run_with_an_id_of_its_own() -> None:
    initiator = TransactionContext("17")
    headers = OutgoingCall(initiator, "reserve").headers.items()
    deliveries: Any = [extract(headers), extract(headers)]

    assert [each.caller_run_id for each in deliveries] == [initiator.run_id] * 2
    assert len({initiator.run_id, *(each.run_id for each in deliveries)}) == 3


def test_call_replaces_copied_headers_in_any_case_and_removes_them_outside() -> None:
    copied = {"Trypact-Xid": "9", "TRYPACT-CALL": "x", "Trypact-Secret": "s", "Accept": "*/*"}
    with bind_transaction(TransactionContext("17")):
        inside = OutgoingCall.begin_sync()
        with trypact.outside():
            outside = OutgoingCall.begin_sync()

    for call in (inside, outside, OutgoingCall.begin_sync()):
        headers = dict(copied)
        call.write_headers(headers)
        assert headers == {"Accept": "*/*", **(inside.headers if call is inside else {})}


def test_call_needs_a_new_status_when_its_headers_are_written_again() -> None:
    transaction = TransactionContext("17")
    call = OutgoingCall(transaction, "debit")
    call.set_status(307)
    call.write_headers({})

    assert "the call 'debit' has no definite status" in transaction.obstacles()
    transaction.has_ended = True
    with pytest.raises(errors.InvalidRequest, match=r"the block of .* has ended"):
        call.write_headers({})


def test_call_is_no_success_when_its_last_status_is_an_error() -> None:
    transaction = TransactionContext("17")
    call = OutgoingCall(transaction, "coupon")
    call.set_status(307)
    call.set_status(404)

    report = transaction.report()
    assert (report["call_ids"], report["failed_call_ids"]) == ([], ["coupon"])


def test_call_is_optional_only_if_all_its_requests_are() -> None:
    transaction = TransactionContext("17")
    with bind_transaction(transaction), trypact.call_id("debit"):
        OutgoingCall.begin_sync().set_status(429)
        with trypact.optional():
            OutgoingCall.begin_sync().set_status(429)

    assert transaction.report()["failed_call_ids"] == ["debit"]


def test_contexts_of_calls_keep_the_transaction_in_which_they_are_entered() -> None:
    transaction = TransactionContext("17")
    for context in trypact.optional(), trypact.call_id("debit"):
        assert not callable(context)
        with bind_transaction(transaction), context:
            assert current_transaction() is transaction


def test_optional_context_does_not_apply_in_an_inner_block() -> None:
    transaction = TransactionContext("17")
    with trypact.optional(), bind_transaction(transaction):
        OutgoingCall.begin_sync()

    assert transaction.obstacles()


@pytest.mark.parametrize("participants", ["account", [["account"]]])
def test_declaration_must_be_a_collection_of_names(participants: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match=r"requires must list .*, got "):
        TransactionContext("17").require(participants)


def test_explicit_call_id_applies_in_a_worker_without_the_context_of_the_block() -> None:
    with trypact.call_id("payment"):
        call = OutgoingCall(TransactionContext("17"), "debit")

    assert call.headers["trypact-call"] == "payment"


def test_explicit_call_id_is_rejected_for_another_call() -> None:
    with bind_transaction(TransactionContext("17")):
        OutgoingCall.begin_sync("debit")
        with trypact.call_id("debit"), pytest.raises(errors.InvalidRequest, match="is in use"):
            OutgoingCall.begin_sync("debit")
        with trypact.call_id("payment"):
            OutgoingCall.begin_sync("wallet/debit")
            with pytest.raises(errors.InvalidRequest, match="points/debit is not a retry"):
                OutgoingCall.begin_sync("points/debit")


def test_explicit_call_id_does_not_apply_in_an_inner_block() -> None:
    with trypact.call_id("payment"), bind_transaction(TransactionContext("17")):
        assert OutgoingCall.begin_sync().headers["trypact-call"] == "call"


@pytest.mark.parametrize("text", ["", "a/b", "two words", "größe", 17])
def test_explicit_call_id_must_be_one_part_of_a_header(text: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match=r"id must be visible ASCII .*, got "):
        trypact.call_id(text)


@pytest.mark.parametrize("name", ["", "inventory/", "two words", "line\r\nbreak", "größe", "\t"])
def test_http_call_rejects_name_that_fits_no_header(name: str) -> None:
    with pytest.raises(errors.InvalidRequest, match=r"name must have only visible ASCII .*, got "):
        OutgoingCall(TransactionContext("17"), name)


def test_propagation_reads_transaction_from_metadata() -> None:
    transaction = extract([("other", b"x"), ("trypact-xid", "17"), ("trypact-call", "Reserve")])

    assert transaction is not None
    assert (transaction.xid, transaction.call_id) == ("17", "Reserve")
    assert extract([("trypact-call", "Reserve")]) is None
    assert extract(None) is None
    with pytest.raises(errors.InvalidRequest, match="but no trypact-call"):
        extract([("trypact-xid", "17")])


def test_nested_block_replaces_the_current_transaction() -> None:
    outer, inner = TransactionContext("17"), TransactionContext("18")
    with bind_transaction(outer):
        with bind_transaction(inner):
            assert current_transaction() is inner
        with bind_transaction(None):
            assert current_transaction() is None
        assert current_transaction() is outer
    assert current_transaction() is None
