"""The recent output of the processes under test, which tests/reports.py keeps after a failure."""

from collections import deque

# Servers outlive tests, and benchmarks never take their lines, so the number is limited.
_lines: deque[tuple[str, str]] = deque(maxlen=100_000)
_racing_processes: deque[str] = deque()


def record(program: str, pid: int, text: str) -> None:
    """Add output of a process. Any thread may call this."""
    _lines.append((f"{program}-{pid}", text))
    if "WARNING: DATA RACE" in text:
        _racing_processes.append(f"{program}-{pid}")


def take_racing_processes() -> set[str]:
    """Return the processes in which Go's race detector has reported a race since the last call."""
    return {_racing_processes.popleft() for _ in range(len(_racing_processes))}


def take() -> dict[str, str]:
    """Return the output of each process since the last call."""
    texts: dict[str, list[str]] = {}
    for _ in range(len(_lines)):
        name, text = _lines.popleft()
        texts.setdefault(name, []).append(text)
    return {name: "".join(parts) for name, parts in texts.items()}
