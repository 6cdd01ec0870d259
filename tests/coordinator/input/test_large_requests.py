"""A request past a limit is refused before the coordinator builds an object for each value."""

import json
import tracemalloc
from collections.abc import AsyncIterator

import httpx
import pytest
from google.protobuf.message import DecodeError
from google.rpc import status_pb2
from trypact._shared.protocol import limits
from trypact.v1 import initiator_pb2, transaction_pb2
from trypact_coordinator.core.errors import LimitExceeded
from trypact_coordinator.server.field_count import check_field_count, parts_of_batch

from tests.support.harness import Harness, branch, refused, run_harness
from tests.support.http_api import JSON, problem, serve_http

DECIMALS = "[" + "1.5," * 500_000 + "1]"
LARGEST = "[" + "1.5," * (limits.PAYLOAD_BYTES_MAX // 4 - 1) + "11]"
TEXTS = json.dumps({f"k{number}": "v" for number in range(130_000)})
LABELS = json.dumps({f"k{number}": "v" for number in range(limits.LABELS_MAX + 1)})
TOO_MANY = "beside its payloads"
BRANCH_FIELDS = {
    **dict.fromkeys(("id", "action", "topic"), json.dumps("a" * 500)),
    **dict.fromkeys(("delay_ms", "attempts_max", "retry_for_ms"), 10**15),
}


def order(*payloads: str, more: str = "") -> str:
    branches = ",".join(f'{{"action": "inventory.reserve", "payload": {x}}}' for x in payloads)
    return f'{{"name": "order", "branches": [{branches}]{more}}}'


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    async with run_harness() as running:
        yield running


@pytest.fixture
async def http(harness: Harness) -> AsyncIterator[httpx.AsyncClient]:
    async with serve_http(harness) as client:
        yield client


REFUSED = {
    "payload": ("PUT x", order(DECIMALS), "branches[0].payload must be at most"),
    "one byte": ("PUT x", order(*[LARGEST] * 7, LARGEST.replace("11", "111")), "branches[7]"),
    "all payloads": ("PUT x", order(*[LARGEST] * 9), "must total at most"),
    "branch": ("PUT x/branches/b", f'{{"payload": {DECIMALS}}}', "payload must be at most"),
    "delivery": (
        "POST x/commit",
        f'{{"deliveries": [{{"payload": {DECIMALS}}}]}}',
        "deliveries[0]",
    ),
    "result": ("POST x/branches/b/report", f'{{"ok": {DECIMALS}}}', "ok must be at most"),
    "branches": ("PUT x", f'{{"branches": {DECIMALS}}}', "at most 256 items"),
    "labels": ("PUT x", order("1", more=f', "labels": {TEXTS}'), TOO_MANY),
    "one label": ("PUT x", order(*[LARGEST] * 7, more=f', "labels": {LABELS}'), "labels must have"),
    **{
        field: ("PUT x", order(*[LARGEST] * 7, more=f', "{field}": {value}'), f"{field} must be")
        for field, value in {"timeout_ms": 10**15, "metadata": f'{{"a": "{"v" * 5000}"}}'}.items()
    },
    "xid": (f"PUT {'x' * 500}", order(*[LARGEST] * 7), "xid must be at most"),
    **{
        field: ("PUT x", order(*[LARGEST] * 7, f'1, "{field}": {value}'), f"[7].{field} must be")
        for field, value in BRANCH_FIELDS.items()
    },
    "depth": ("PUT x", order(*[LARGEST] * 7, "[" * 66 + "]" * 66), "[7].payload is nested too"),
    "unknown field": ("PUT x", order("1", more=f', "other": {DECIMALS}'), TOO_MANY),
    "duplicate key": ("PUT x", order(DECIMALS + ', "payload": 1'), TOO_MANY),
    "no object": ("PUT x", DECIMALS, TOO_MANY),
    "too deep at its end": ("PUT x", order(DECIMALS, "[" * 1_000_000), "nested too deeply"),
    "cut off": ("PUT x", order(DECIMALS)[:-1], "is not valid JSON"),
}


@pytest.mark.one_case
@pytest.mark.long
@pytest.mark.long_timeouts
@pytest.mark.parametrize("case", REFUSED)
async def test_refusal_needs_at_most_five_times_the_memory_of_the_body(
    http: httpx.AsyncClient, case: str
) -> None:
    route, text, why = REFUSED[case]
    body = text.encode()

    async def pieces() -> AsyncIterator[bytes]:
        for start in range(0, len(body), 65536):
            yield body[start : start + 65536]

    await http.get("x")
    tracemalloc.start()
    try:
        response = await http.request(*route.split(), content=pieces(), headers=JSON)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert problem(response)[0] == 400
    assert why in response.json()["detail"]
    assert peak < 5 * len(body)


@pytest.mark.parametrize(
    "payload",
    [
        LARGEST.replace(",", " ,\r\n  "),
        json.dumps("é" * (limits.PAYLOAD_BYTES_MAX // 2 - 1)),
        json.dumps("/" * (limits.PAYLOAD_BYTES_MAX - 2)).replace("/", "\\/"),
        json.dumps("," * (limits.PAYLOAD_BYTES_MAX - 2)),
    ],
    ids=["indented", "escaped letters", "escaped slashes", "commas"],
)
async def test_largest_payload_is_accepted_in_any_notation(
    http: httpx.AsyncClient, payload: str
) -> None:
    assert (await http.put("x", content=order(payload), headers=JSON)).status_code == 200


async def test_grpc_request_with_too_many_fields_is_not_decoded(harness: Harness) -> None:
    execute = harness.channel.unary_unary("/trypact.v1.TransactionService/Execute")
    empty_branch = initiator_pb2.ExecuteRequest(branches=[{}]).SerializeToString()

    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED") as failure:
        await execute(empty_branch * 2_000_000)

    assert "branches has too many items" in failure[0].message


async def test_stream_refuses_only_the_item_with_too_many_fields(harness: Harness) -> None:
    def item(id_: int, branches: list[transaction_pb2.Branch]) -> dict[str, object]:
        begin = {"xid": f"x{id_}", "name": "order"}
        return {"id": id_, "execute": {"begin": begin, "branches": branches}}

    small, large = [branch(payload=b"1" * 40_000)], [branch(payload=b"1" * 200_000)]
    empty = [transaction_pb2.Branch()] * 60_000
    items = [item(1, small), item(-2, empty), item(3, large), *(item(n, small) for n in (4, 5, 6))]
    batch = initiator_pb2.ExecuteStreamRequest(items=items)

    stream = harness.transactions.ExecuteStream([batch])
    replies = [reply async for response in stream for reply in response.items]

    assert sorted(reply.id for reply in replies if reply.HasField("execute")) == [1, 3, 4, 5, 6]
    [failed] = (reply for reply in replies if reply.status)
    assert failed.id == -2
    assert "branches has too many items" in status_pb2.Status.FromString(failed.status).message


def test_batch_of_small_items_is_decoded_in_parts() -> None:
    item = initiator_pb2.ExecuteStreamRequest(items=[{"id": 1}]).SerializeToString()

    parts = parts_of_batch(item * limits.REQUEST_FIELDS_MAX)

    assert [len(part.items) for part in parts] == [limits.REQUEST_FIELDS_MAX // 2] * 2


@pytest.mark.parametrize("field", [b"\x0a\x00", b"\x78\x00"], ids=["item", "unknown field"])
async def test_stream_ends_at_a_message_with_too_many_items(harness: Harness, field: bytes) -> None:
    execute = harness.channel.stream_stream("/trypact.v1.TransactionService/ExecuteStream")
    stream = execute()
    await stream.write(field * (limits.REQUEST_FIELDS_MAX + 1))

    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED"):
        await stream.read()


async def test_stream_names_a_message_that_it_cannot_decode(harness: Harness) -> None:
    stream = harness.channel.stream_stream("/trypact.v1.TransactionService/ExecuteStream")()
    await stream.write(b"\xff")

    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
        await stream.read()


@pytest.mark.parametrize(
    "end", [b"\x0a", b"\x0a\x7f", b"\x0a\xff\xff\x7f" + bytes(200_000)], ids=len
)
def test_batch_that_is_cut_off_is_left_to_the_parser(end: bytes) -> None:
    items = [{"execute": {"branches": [branch(payload=b"1" * 60_000)]}}] * 2

    with pytest.raises(DecodeError):
        list(
            parts_of_batch(
                initiator_pb2.ExecuteStreamRequest(items=items).SerializeToString() + end
            )
        )


def test_field_count_allows_the_densest_transaction_and_ends_at_its_limit() -> None:
    ids = [f"b{number}" for number in range(limits.BRANCHES_MAX)]
    densest = initiator_pb2.ExecuteRequest(
        begin={"metadata": {f"{number:x}": "" for number in range(limits.METADATA_BYTES_MAX)}},
        branches=[branch(each, after=ids[:index], delay_ms=1) for index, each in enumerate(ids)],
    )
    check_field_count(densest.SerializeToString(), densest.DESCRIPTOR)

    one = transaction_pb2.Branch(after=["a"])
    check_field_count(one.SerializeToString() * limits.REQUEST_FIELDS_MAX, one.DESCRIPTOR)
    with pytest.raises(LimitExceeded, match="after"):
        check_field_count(one.SerializeToString() * (limits.REQUEST_FIELDS_MAX + 1), one.DESCRIPTOR)
