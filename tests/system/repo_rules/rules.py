"""Repository rules that ruff cannot check, as functions from one source file to complaints.

`python -m tests.system.repo_rules` and `test_repository.py` apply them to every file.
`test_rules.py` checks each rule against a planted violation.
"""

import ast
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.support.repository import Source
from tests.system.repo_rules.private_names import private_names_are_listed

Rule = Callable[[Source], Iterator[str]]

MODULE_LINES_MAX = 1000
FUNCTION_LINES_MAX = 60
COLUMNS_MAX = 100

# Virtual time: sleeping there takes no real time.
VIRTUAL_TIME = ("tests/coordinator/sim/", "tests/shop/sim/")
# Has the only helpers that sleep in real time.
WAITING = "tests/support/waiting.py"
SLEEP = re.compile(r"asyncio\.sleep\((?!0\)).+\)|(\w+\.)?Event\(\)\.wait\(.+\)")
IMPURE = {
    "asyncio", "datetime", "grpc", "io", "logging", "os", "pathlib", "psycopg", "random",
    "secrets", "socket", "sqlite3", "structlog", "subprocess", "threading", "time", "uuid",
}  # fmt: skip
VAGUE_MODULE_NAMES = {
    "utils", "util", "helpers", "helper", "common", "manager", "managers", "base",
}  # fmt: skip
TEST_MODULE = re.compile(r"(tests)?\.(.*\.)?(conftest\b|test_)")
PRONOUNS = {"who", "whoever", "whose", "what", "nobody", "somebody", "it", "its"}


# ---------------------------------------------------------------- names


def no_vague_module_names(source: Source) -> Iterator[str]:
    for part in Path(source.path).with_suffix("").parts:
        if part in VAGUE_MODULE_NAMES:
            yield f"{source.path}:1: {part!r} is too vague: name the module after what it does"


def test_names_state_subject_and_behaviour(source: Source) -> Iterator[str]:
    for node in ast.walk(source.tree):
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        words = node.name.split("_")
        if words[0] == "test" and (len(words) < 4 or words[1] in PRONOUNS):
            yield source.at(node, f"{node.name}: name it test_<subject>_<behaviour>")


# ---------------------------------------------------------------- sizes and leftovers


def modules_are_short(source: Source) -> Iterator[str]:
    if len(source.lines) > MODULE_LINES_MAX:
        yield f"{source.path}:1: {len(source.lines)} lines, at most {MODULE_LINES_MAX}: split it"


def functions_are_short(source: Source) -> Iterator[str]:
    """Limit the lines of a function. Its docstring does not count, so that it can be complete."""
    for node in ast.walk(source.tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = _line_count(node)
            if ast.get_docstring(node) is not None:
                lines -= _line_count(node.body[0])
            if lines > FUNCTION_LINES_MAX:
                yield source.at(node, f"{node.name}: {lines} lines, at most {FUNCTION_LINES_MAX}")


def _line_count(node: ast.stmt) -> int:
    return (node.end_lineno or node.lineno) - node.lineno + 1


def lines_are_short(source: Source) -> Iterator[str]:
    for number, line in enumerate(source.lines, 1):
        if len(line) > COLUMNS_MAX:
            yield f"{source.path}:{number}: {len(line)} columns, at most {COLUMNS_MAX}"


def no_todo_comments(source: Source) -> Iterator[str]:
    for number, line in enumerate(source.lines, 1):
        if found := re.search(r"\b(TODO|FIXME|XXX|HACK)\b", line):
            yield f"{source.path}:{number}: {found[0]}: do it now or remove the comment"


# ---------------------------------------------------------------- tests and core


def tests_do_not_sleep(source: Source) -> Iterator[str]:
    """Reject `asyncio.sleep` with a duration, and a timed wait for an event that is never set.

    Ruff rejects `time.sleep`.
    """
    if not source.is_test or source.path.startswith(VIRTUAL_TIME) or source.path == WAITING:
        return
    for node in ast.walk(source.tree):
        if isinstance(node, ast.Call) and SLEEP.fullmatch(ast.unparse(node)):
            yield source.at(
                node,
                f"{ast.unparse(node.func)} only sleeps: wait for the event itself, or use virtual "
                f"time; if a delay is the subject of the test, see `last_for` in {WAITING}",
            )


def tests_are_not_imported(source: Source) -> Iterator[str]:
    """Reject imports of a conftest or a test module, which only pytest should load."""
    if not source.is_test:
        return
    for node in ast.walk(source.tree):
        if isinstance(node, ast.Import):
            prefix = ""
        elif isinstance(node, ast.ImportFrom):
            prefix = f"{'.' * node.level}{node.module or ''}."
        else:
            continue
        if any(TEST_MODULE.match(prefix + alias.name) for alias in node.names):
            yield source.at(node, "move the helper to tests/support or to a module in its folder")


def core_is_pure(source: Source) -> Iterator[str]:
    """Reject awaiting, I/O, clocks, randomness and logging in the core."""
    if not source.is_core:
        return
    for node in ast.walk(source.tree):
        if isinstance(node, ast.AsyncFunctionDef | ast.Await | ast.AsyncFor | ast.AsyncWith):
            yield source.at(node, "async code belongs in the runtime")
        modules = []
        if isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            modules = [node.module or ""]
        for module in modules:
            if module.partition(".")[0] in IMPURE:
                yield source.at(node, f"imports {module}: pass the value as an argument")
        if isinstance(node, ast.Name) and node.id in ("open", "input"):
            yield source.at(node, f"{node.id}: I/O belongs in the runtime")


PYTHON_RULES: tuple[Rule, ...] = (
    no_vague_module_names,
    test_names_state_subject_and_behaviour,
    modules_are_short,
    functions_are_short,
    tests_do_not_sleep,
    tests_are_not_imported,
    core_is_pure,
    private_names_are_listed,
)
# Ruff checks lines and comments in Python files only.
TEXT_RULES: tuple[Rule, ...] = (lines_are_short, no_todo_comments)
TEXT_SUFFIXES = (".sh", ".toml", ".proto", ".sql", ".yaml", ".yml", "Makefile", "run")
