"""OpenTelemetry spans of clients, with a real coordinator."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator

import pytest
import trypact
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode
from trypact import instrumentation, tcc
from trypact.contrib.otel import ClientSpans

from tests.support.waiting import SECONDS_MAX
from tests.support.world import World, freeze


class Spans:
    """Collects the spans that have ended."""

    def __init__(self) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))

    @property
    def ended(self) -> tuple[ReadableSpan, ...]:
        return self._exporter.get_finished_spans()


@pytest.fixture
def spans() -> Spans:
    return Spans()


@pytest.fixture
async def observed(world: World, spans: Spans) -> AsyncIterator[trypact.Client]:
    observer = ClientSpans(spans.provider)
    async with trypact.Client(
        world.endpoint, request_timeout=SECONDS_MAX, observer=observer
    ) as client:
        yield client


async def trace_parent(world: World, xid: str) -> str:
    assert world.coordinator is not None
    return (await world.coordinator.coordinator.initiators.get(xid)).spec.trace_parent


def parent_of(span: ReadableSpan) -> str:
    """Return the W3C traceparent of a span."""
    context = span.get_span_context()
    assert context is not None
    flags = f"{context.trace_flags:02x}"
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{flags}"


async def test_client_spans_are_parents_of_branches(
    world: World, spans: Spans, observed: trypact.Client
) -> None:
    tracer = spans.provider.get_tracer("the service")
    with tracer.start_as_current_span("request"):
        await observed.execute("order", [tcc("bank.freeze", freeze(1))], xid="one")
        async with observed.transaction("trip", xid="two") as tx:
            await tx.try_("bank.freeze", freeze(1))

    one, two, request = spans.ended
    assert (one.name, two.name, request.name) == ("order", "trip", "request")
    assert dict(one.attributes or {}) == {"trypact.xid": "one"}
    assert one.parent == two.parent == request.get_span_context()
    assert await trace_parent(world, "one") == parent_of(one)
    assert await trace_parent(world, "two") == parent_of(two)


async def test_client_spans_keep_explicit_traceparent(
    world: World, observed: trypact.Client
) -> None:
    own = f"00-{'a' * 32}-{'b' * 16}-01"
    await observed.execute("order", [tcc("bank.freeze", freeze(1))], xid="one", trace_parent=own)

    assert await trace_parent(world, "one") == own


class ContextRecorder:
    """An observer that records the logging context around each transaction."""

    def __init__(self) -> None:
        self.contexts: list[instrumentation.Context | None] = []

    @contextlib.contextmanager
    def transaction_span(self, name: str, xid: str, /) -> Iterator[str]:
        self.contexts.append(instrumentation.current())
        yield ""
        self.contexts.append(instrumentation.current())


async def test_logging_context_is_bound_during_client_transactions(world: World) -> None:
    def work() -> None:
        with trypact.SyncClient(
            world.endpoint, request_timeout=SECONDS_MAX, observer=recorder
        ) as client:
            client.execute("order", [tcc("bank.freeze", freeze(1))], xid="two")

    recorder = ContextRecorder()
    async with trypact.Client(
        world.endpoint, request_timeout=SECONDS_MAX, observer=recorder
    ) as client:
        await client.execute("order", [tcc("bank.freeze", freeze(1))], xid="one")
        assert instrumentation.current() is None
        async with client.transaction("trip", xid="three", requires=[]):
            assert instrumentation.current() == instrumentation.Context("three")
    await asyncio.to_thread(work)

    assert [one.xid for one in recorder.contexts if one] == ["one"] * 2 + ["three"] * 2 + [
        "two"
    ] * 2
    assert instrumentation.current() is None


class Broken:
    """An observer that raises before the block begins."""

    def transaction_span(self, name: str, xid: str, /) -> contextlib.AbstractContextManager[str]:
        raise RuntimeError("no exporter")


async def test_failing_observer_leaves_no_logging_context(world: World) -> None:
    async with trypact.Client(world.endpoint, observer=Broken()) as client:
        with pytest.raises(RuntimeError, match="no exporter"):
            async with client.transaction("order"):
                pass

        assert instrumentation.current() is None
        with pytest.raises(trypact.NoTransaction):
            client.joined()


async def test_client_spans_record_errors_but_not_refusals(
    spans: Spans, observed: trypact.Client
) -> None:
    with pytest.raises(trypact.TransactionCancelled):
        await observed.execute("order", [tcc("bank.freeze", freeze(500))])
    with pytest.raises(trypact.BranchRefused):
        async with observed.transaction("order") as tx:
            await tx.try_("bank.freeze", freeze(500))
    with pytest.raises(KeyError):
        async with observed.transaction("order"):
            raise KeyError("price")

    once, step, wrong = spans.ended
    for refused in (once, step):
        assert (refused.attributes or {})["trypact.reason"] == "TOO_LITTLE: 500 wanted"
        assert refused.status.status_code is StatusCode.UNSET
    assert wrong.status.description == "KeyError"
    assert [event.name for event in wrong.events] == ["exception"]


async def test_sync_client_spans_are_parents_of_branches(world: World, spans: Spans) -> None:
    def work() -> None:
        observer = ClientSpans(spans.provider)
        with trypact.SyncClient(
            world.endpoint, request_timeout=SECONDS_MAX, observer=observer
        ) as client:
            client.execute("order", [tcc("bank.freeze", freeze(1))], xid="one")
            with client.transaction("trip", xid="two") as tx:
                tx.try_("bank.freeze", freeze(1))

    await asyncio.to_thread(work)

    one, two = spans.ended
    assert await trace_parent(world, "one") == parent_of(one)
    assert await trace_parent(world, "two") == parent_of(two)
