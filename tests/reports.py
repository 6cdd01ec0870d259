"""A pytest plugin that keeps the logs of failed tests, and prints the time of each folder.

The logs of a test are its traceback, its captured output, the output that its servers and other
processes wrote while it ran, and the files `*.log` that changed in pytest's temporary folders.
A test also fails if that output reports a data race.
"""

import re
import zlib
from collections import Counter
from collections.abc import Generator
from pathlib import Path, PurePosixPath

import pytest

from tests.support import process_output

_PRINTED_LINES_MAX = 20
_FAILURES = pytest.StashKey[list[str]]()
# The modification time of this file is the start of the current test.
_START_FILE = "test-started"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--keep-logs", metavar="FOLDER", help="write the logs of each failed test to this folder"
    )
    parser.addoption(
        "--folder-times", action="store_true", help="print the time of the tests in each folder"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    """Discard the output of earlier tests."""
    process_output.take()
    (_temporary_folder(item) / _START_FILE).touch()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None]:
    """Fail after a data race in a Go service, which has no exit code because tests kill it."""
    yield
    if racing := process_output.take_racing_processes():
        pytest.fail(f"data race in {sorted(racing)}; --keep-logs saves the report", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Collect the logs after the teardown, because processes write their last lines in it."""
    report = yield
    if report.failed:
        item.stash.setdefault(_FAILURES, []).append(report.longreprtext)
    if report.when == "teardown" and _FAILURES in item.stash:
        logs = process_output.take() | _changed_log_files(_temporary_folder(item))
        if folder := item.config.getoption("keep_logs"):
            captured = (f"--- {title}\n{text}" for title, text in report.sections)
            failure = "\n\n".join([item.nodeid, *item.stash[_FAILURES], *captured])
            _write(item.config.invocation_params.dir / folder, item, {**logs, "pytest": failure})
        for name, text in logs.items():
            end = "\n".join(text.splitlines()[-_PRINTED_LINES_MAX:])
            # pytest prints a section of this report only if its title contains "teardown".
            report.sections.append((f"Last lines of {name} at teardown", end))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if not terminalreporter.config.getoption("folder_times"):
        return
    seconds: dict[str, float] = {}
    tests: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                folder = str(PurePosixPath(report.fspath).parent)
                seconds[folder] = seconds.get(folder, 0) + report.duration
                tests[folder] += report.when == "call"
    terminalreporter.section("time of each folder, with fixtures, summed over the workers")
    for folder in sorted(seconds, key=seconds.__getitem__, reverse=True):
        terminalreporter.line(f"{seconds[folder]:7.1f} s {tests[folder]:6} tests  {folder}")


def _temporary_folder(item: pytest.Item) -> Path:
    # A hook cannot request the fixture `tmp_path_factory`.
    return item.config._tmp_path_factory.getbasetemp()


def _changed_log_files(folder: Path) -> dict[str, str]:
    started = (folder / _START_FILE).stat().st_mtime
    return {
        "-".join(path.relative_to(folder).with_suffix("").parts): path.read_text(errors="replace")
        for path in folder.rglob("*.log")
        if path.is_file() and path.stat().st_mtime >= started
    }


def _write(parent: Path, item: pytest.Item, logs: dict[str, str]) -> None:
    # The checksum separates tests whose shortened names are equal.
    short_name = re.sub(r"\W+", "_", item.name, flags=re.ASCII)[:150]
    folder = parent / f"{short_name}-{zlib.crc32(item.nodeid.encode()):08x}"
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in logs.items():
        (folder / f"{name}.log").write_text(text, errors="backslashreplace")
