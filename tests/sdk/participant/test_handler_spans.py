"""`HandlerSpans`, with the in-memory exporter of OpenTelemetry's SDK."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trypact
from opentelemetry import trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from trypact import Call
from trypact._call import IncomingCall, Ok, Pending, Refused
from trypact._enums import Decision, Kind, Operation
from trypact.contrib.otel import HandlerSpans, observe_purge_lag
from trypact.fence import (
    AsyncSqlAlchemyFence,
    SqlAlchemyFence,
    async_sqlite_engine,
    sqlite_engine,
)
from trypact.instrumentation import OverdueObserver
from trypact.outbox import BranchPublisher, Outbox, Relay

from tests.support.calls import answer_async, answer_many, answer_one

TRACE, SPAN = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
PARENT = f"00-{TRACE}-{SPAN}-01"


@pytest.fixture
def exporter() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def observer(exporter: InMemorySpanExporter) -> HandlerSpans:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return HandlerSpans(provider)


@pytest.fixture
def shop(tmp_path: Path, observer: HandlerSpans) -> trypact.Participant:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "f.db"))
    fence.create_tables()
    return trypact.Participant("shop", fence=fence, observer=observer)


def incoming(xid: str = "x", payload: bytes = b"", trace_parent: str = PARENT) -> IncomingCall:
    arrived = IncomingCall(xid, "b", "shop.notify", Kind.MESSAGE, Operation.DELIVER)
    return arrived._replace(
        payload=payload, attempt=2, decision=Decision.CONFIRM, trace_parent=trace_parent
    )


def parent_of(span: ReadableSpan) -> tuple[str, str]:
    assert span.parent is not None
    return f"{span.parent.trace_id:032x}", f"{span.parent.span_id:016x}"


def test_handler_span_is_child_of_transaction_span(
    shop: trypact.Participant, exporter: InMemorySpanExporter
) -> None:
    inside = []

    @shop.message("notify")
    def notify(call: Call[Any], connection: Any) -> None:
        inside.append(trace.get_current_span().get_span_context())

    assert answer_one(shop, incoming()) == Ok()
    # The fence answers the duplicate, so the handler does not run.
    assert answer_one(shop, incoming()) == Ok()
    (span,) = exporter.get_finished_spans()

    assert (span.name, span.kind) == ("shop.notify deliver", SpanKind.CONSUMER)
    assert parent_of(span) == (TRACE, SPAN)
    assert inside == [span.get_span_context()]
    assert span.status.status_code is StatusCode.UNSET
    assert dict(span.attributes or {}) == {
        "trypact.xid": "x",
        "trypact.branch_id": "b",
        "trypact.action": "shop.notify",
        "trypact.kind": "message",
        "trypact.operation": "deliver",
        "trypact.attempt": 2,
    }


def test_handler_span_has_error_status_only_after_exception(
    shop: trypact.Participant, exporter: InMemorySpanExporter
) -> None:
    raised = iter([trypact.Refuse("no"), trypact.RetryLater(1, "busy"), KeyError("secret")])

    @shop.message("notify")
    def notify(call: Call[Any], connection: Any) -> None:
        raise next(raised)

    assert answer_one(shop, incoming("a")) == Refused("no")
    with pytest.raises(trypact.RetryLater):
        answer_one(shop, incoming("b"))
    with pytest.raises(KeyError):
        answer_one(shop, incoming("c"))
    spans = exporter.get_finished_spans()

    attributes = [span.attributes or {} for span in spans]
    assert [each.get("trypact.answer") for each in attributes] == ["refused", "retry", None]
    assert [each.get("trypact.reason") for each in attributes] == ["no", "busy", None]
    codes = [span.status.status_code for span in spans]
    assert codes == [StatusCode.UNSET, StatusCode.UNSET, StatusCode.ERROR]
    assert spans[2].status.description == "KeyError"
    assert [event.name for event in spans[2].events] == ["exception"]


@pytest.mark.parametrize("trace_parent", ["", "nonsense"])
def test_handler_span_without_parent_starts_a_trace(
    shop: trypact.Participant, exporter: InMemorySpanExporter, trace_parent: str
) -> None:
    shop.message("notify")(lambda call, connection: trypact.PENDING)

    assert answer_one(shop, incoming(trace_parent=trace_parent)) == Pending()
    (span,) = exporter.get_finished_spans()
    assert span.parent is None


def test_batch_handler_has_one_span_in_each_trace(
    shop: trypact.Participant, exporter: InMemorySpanExporter
) -> None:
    @shop.message("notify")
    @trypact.batch_handler
    def notify(calls: Sequence[Call[Any]], connection: Any) -> None: ...

    traces = ["1" * 32, "2" * 32]
    calls = [incoming(each, trace_parent=f"00-{each}-{SPAN}-01") for each in traces]
    assert answer_many(shop, calls) == [Ok(), Ok()]

    found = {(span.attributes or {})["trypact.xid"]: span for span in exporter.get_finished_spans()}
    assert {xid: parent_of(span)[0] for xid, span in found.items()} == {x: x for x in traces}


async def test_async_handler_has_its_span_in_its_task(
    tmp_path: Path, observer: HandlerSpans, exporter: InMemorySpanExporter
) -> None:
    engine = async_sqlite_engine(tmp_path / "f.db")
    fence = AsyncSqlAlchemyFence(engine)
    await fence.create_tables()
    shop = trypact.Participant("shop", fence=fence, observer=observer)
    inside = []

    @shop.message("notify")
    async def notify(call: Call[Any], connection: Any) -> None:
        inside.append(trace.get_current_span().get_span_context())

    assert await answer_async(shop, incoming()) == Ok()
    await engine.dispose()
    (span,) = exporter.get_finished_spans()
    assert inside == [span.get_span_context()]
    assert not trace.get_current_span().get_span_context().is_valid


async def test_purge_lag_of_a_relay_is_exported_as_a_gauge(tmp_path: Path) -> None:
    reader = InMemoryMetricReader()
    async with trypact.Client("127.0.0.1:1") as client:
        relay = Relay(sqlite_engine(tmp_path / "f.db"), Outbox(), BranchPublisher(client))
    observe_purge_lag({"outbox": relay}, MeterProvider([reader]))

    metrics = json.loads(reader.get_metrics_data().to_json())
    (metric,) = metrics["resource_metrics"][0]["scope_metrics"][0]["metrics"]
    (point,) = metric["data"]["data_points"]
    assert (metric["name"], metric["unit"]) == ("trypact.purge.lag", "s")
    assert point["attributes"] == {"trypact.cleaner": "outbox"}
    assert 0 < point["value"] < relay.purge_lag


def test_handler_spans_count_overdue_handlers() -> None:
    reader = InMemoryMetricReader()
    spans = HandlerSpans(meter_provider=MeterProvider([reader]))
    assert isinstance(spans, OverdueObserver)
    spans.handler_overdue(Call("x", "b", "shop.notify", Kind.MESSAGE, Operation.DELIVER, None))

    metrics = json.loads(reader.get_metrics_data().to_json())
    (metric,) = metrics["resource_metrics"][0]["scope_metrics"][0]["metrics"]
    (point,) = metric["data"]["data_points"]
    assert metric["name"] == "trypact.handlers.overdue"
    assert (point["value"], point["attributes"]) == (
        1,
        {"trypact.action": "shop.notify", "trypact.operation": "deliver"},
    )
