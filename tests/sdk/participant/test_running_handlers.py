"""Reports of handlers that do not return in time."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from trypact._call import Call, IncomingCall
from trypact._enums import Kind, Operation
from trypact._participant.handlers import running as running_module
from trypact._participant.handlers.running import RunningHandlers
from trypact.contrib.otel import HandlerSpans

TIMEOUT_MS = 5_000


class Observer:
    def __init__(self) -> None:
        self.overdue: list[str] = []

    @contextmanager
    def handler_span(self, call: Call[Any]) -> Iterator[None]:
        yield

    def handler_overdue(self, call: Call[Any]) -> None:
        self.overdue.append(call.xid)


def call(xid: str, verb: str = "take") -> Call[Any]:
    return Call(xid, "b", f"bank.{verb}", Kind.TCC, Operation.TRY, None)


def test_overdue_handlers_are_logged_once_for_each_action(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock_s = 0.0
    monkeypatch.setattr(running_module.time, "perf_counter", lambda: clock_s)
    observer = Observer()
    running = RunningHandlers(observer)

    with (
        running.context([call("a")], TIMEOUT_MS),
        running.context([call("b"), call("c")], TIMEOUT_MS),
        running.context([call("d", "give")], TIMEOUT_MS),
        running.context([call("e")], 0),
    ):
        clock_s = 5.0
        running.report_overdue()
        assert (observer.overdue, caplog.records) == ([], [])
        clock_s = 5.1
        running.report_overdue()
        running.report_overdue()
    running.report_overdue()

    assert sorted(observer.overdue) == ["a", "b", "d"]
    assert sorted(record.getMessage()[:13] for record in caplog.records) == [
        "bank.give try",
        "bank.take try",
    ]


def test_log_of_overdue_handler_shows_its_stack(caplog: pytest.LogCaptureFixture) -> None:
    running = RunningHandlers(None)
    inside, leave = threading.Event(), threading.Event()

    def wait_for_ever() -> None:
        with running.context([call("a")], 1):
            inside.set()
            leave.wait()

    thread = threading.Thread(target=wait_for_ever)
    thread.start()
    inside.wait()
    while not caplog.records:
        running.report_overdue()
    leave.set()
    thread.join()

    assert "leave.wait()" in caplog.text


def test_lock_waits_are_counted_and_logged_once_a_minute(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    reader = InMemoryMetricReader()
    running = RunningHandlers(HandlerSpans(meter_provider=MeterProvider([reader])))

    for xid, clock_s in (("a", 0.0), ("b", 1.0), ("c", 59.9), ("d", 60.0)):
        monkeypatch.setattr(running_module.time, "perf_counter", lambda clock_s=clock_s: clock_s)
        running.report_lock_wait(IncomingCall(xid, "b", "bank.take", Kind.TCC, Operation.TRY))

    line = (
        "bank.take try of {} did not get a lock that another local transaction holds, and is "
        "retried"
    )
    assert caplog.messages == [
        line.format("a"),
        line.format("d") + " (2 more such waits since the last message)",
    ]
    (metric,) = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    assert (metric.name, metric.data.data_points[0].value) == ("trypact.handlers.lock_waits", 4)
