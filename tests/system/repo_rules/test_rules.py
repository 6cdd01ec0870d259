"""Each repository rule reports a planted violation and accepts the nearest valid code."""

from pathlib import Path

import pytest

from tests.support.git import git
from tests.support.repository import Source
from tests.system.repo_rules import rules
from tests.system.repo_rules.commits import long_subjects
from tests.system.repo_rules.private_names import private_names_are_listed

pytestmark = pytest.mark.reads_repository

PRODUCT = "coordinator/trypact_coordinator/runtime/example.py"
IN_CORE = "coordinator/trypact_coordinator/core/example.py"
IN_TESTS = "tests/unit/test_example.py"
LONG_DOCSTRING = '    """Do it.\n' + "    More.\n" * 70 + '    """\n'

# rule, path, the violation, part of the complaint
VIOLATIONS = [
    (rules.no_vague_module_names, "sdk/trypact/utils.py", "", "'utils' is too vague"),
    (rules.no_vague_module_names, "sdk/trypact/base/x.py", "", "'base' is too vague"),
    (
        rules.test_names_state_subject_and_behaviour,
        IN_TESTS,
        "def test_commit(): ...",
        "test_<subject>_<behaviour>",
    ),
    (
        rules.test_names_state_subject_and_behaviour,
        IN_TESTS,
        "async def test_what_is_stuck_is_retried(): ...",
        "test_<subject>_<behaviour>",
    ),
    (rules.modules_are_short, PRODUCT, "x = 1\n" * 1001, "1001 lines"),
    (rules.functions_are_short, PRODUCT, "def f():\n" + "    x = 1\n" * 60, "61 lines"),
    (
        rules.functions_are_short,
        PRODUCT,
        "def f():\n" + LONG_DOCSTRING + "    x = 1\n" * 60,
        "61 lines",
    ),
    # Only a string in the first statement is a docstring.
    (rules.functions_are_short, PRODUCT, "def f():\n    x = 1\n" + LONG_DOCSTRING, "74 lines"),
    (rules.lines_are_short, "tools/x.sh", "a" * 101, "101 columns"),
    (rules.no_todo_comments, "tools/x.sh", "# TODO: later", "TODO"),
    (rules.tests_do_not_sleep, IN_TESTS, "asyncio.sleep(0.1)", "wait for the event"),
    (rules.tests_do_not_sleep, IN_TESTS, "threading.Event().wait(3)", "only sleeps"),
    (rules.tests_do_not_sleep, IN_TESTS, "Event().wait(timeout=3)", "only sleeps"),
    (rules.tests_are_not_imported, IN_TESTS, "from tests.conftest import a", "tests/support"),
    (rules.tests_are_not_imported, IN_TESTS, "from tests.unit import test_a", "tests/support"),
    (rules.tests_are_not_imported, IN_TESTS, "import tests.unit.test_a", "tests/support"),
    (rules.tests_are_not_imported, IN_TESTS, "from .test_a import b", "tests/support"),
    (rules.core_is_pure, IN_CORE, "async def f(): ...", "belongs in the runtime"),
    (rules.core_is_pure, IN_CORE, "import random", "as an argument"),
    (rules.core_is_pure, IN_CORE, "from datetime import datetime", "as an argument"),
    (rules.core_is_pure, IN_CORE, "open('x')", "I/O"),
    (private_names_are_listed, PRODUCT, "pool._idle", "_idle"),
    (private_names_are_listed, PRODUCT, "getattr(pool, '_idle', ())", "_idle"),
    (private_names_are_listed, PRODUCT, "from redis._idle import a", "_idle"),
    (private_names_are_listed, PRODUCT, "import redis._idle", "_idle"),
    (
        private_names_are_listed,
        PRODUCT,
        "import redis\nclass A(redis.B):\n def f(self): self._idle",
        "_idle",
    ),
    (private_names_are_listed, PRODUCT, "a.do_idle = f  # type: ignore[method-assign]", "_idle"),
]

VALID = [
    (private_names_are_listed, PRODUCT, "from trypact._a import b\nself._row._replace()"),
    (
        rules.test_names_state_subject_and_behaviour,
        IN_TESTS,
        "def test_commit_is_durable(): ...",
    ),
    (rules.modules_are_short, PRODUCT, "x = 1\n" * 1000),
    (rules.functions_are_short, PRODUCT, "def f():\n" + "    x = 1\n" * 59),
    (rules.functions_are_short, PRODUCT, "def f():\n" + LONG_DOCSTRING + "    x = 1\n" * 59),
    (rules.lines_are_short, "tools/x.sh", "a" * 100),
    (rules.tests_do_not_sleep, IN_TESTS, "asyncio.sleep(0)"),
    (rules.tests_do_not_sleep, IN_TESTS, "asyncio.Event().wait()"),
    (rules.tests_do_not_sleep, IN_TESTS, "started.wait(SECONDS_MAX)"),
    (rules.tests_do_not_sleep, "tests/coordinator/sim/x.py", "asyncio.sleep(9)"),
    (rules.tests_are_not_imported, IN_TESTS, "from tests.sdk.testing.warehouse import a"),
    (rules.tests_are_not_imported, IN_TESTS, "from aiohttp import test_utils"),
    (rules.core_is_pure, PRODUCT, "async def f(): ..."),
    (rules.core_is_pure, IN_CORE, "import zlib"),
]


@pytest.mark.parametrize(("rule", "path", "text", "message"), VIOLATIONS)
def test_rule_reports_planted_violation(
    rule: rules.Rule, path: str, text: str, message: str
) -> None:
    (complaint,) = rule(Source(path, text))

    assert complaint.startswith(f"{path}:")
    assert message in complaint


@pytest.mark.parametrize(("rule", "path", "text"), VALID)
def test_rule_accepts_valid_code(rule: rules.Rule, path: str, text: str) -> None:
    assert list(rule(Source(path, text))) == []


def test_rules_all_have_a_planted_violation() -> None:
    planted = {rule for rule, *_ in VIOLATIONS}

    assert planted == {*rules.PYTHON_RULES, *rules.TEXT_RULES}


def test_commit_check_reports_long_subjects_after_base_only(tmp_path: Path) -> None:
    git(tmp_path, "init", "--quiet")
    commits = []
    for subject in ("a" * 80, "b" * 72, "c" * 73):
        git(tmp_path, "commit", "--quiet", "--allow-empty", "--message", subject)
        commits.append(git(tmp_path, "rev-parse", "HEAD"))

    (complaint,) = long_subjects(tmp_path, base=commits[0])

    assert "the subject has 73 characters, at most 72" in complaint
    assert complaint.split(":")[0].removeprefix("commit ") in commits[2]


def test_commit_check_is_skipped_when_history_lacks_base(tmp_path: Path) -> None:
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "commit", "--quiet", "--allow-empty", "--message", "a" * 80)

    assert long_subjects(tmp_path) == []
