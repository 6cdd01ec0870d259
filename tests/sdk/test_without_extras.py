"""What works without optional libraries, and the errors that name the extra to install."""

import shutil
import subprocess
import sys
import venv
from collections.abc import Iterable, Iterator
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.requirements import expanded
from tests.support.sdk_reference import documented_modules

pytestmark = pytest.mark.processes

# Lets a process import only the libraries that trypact has without extras.
NO_EXTRAS = """
import sys
INSTALLED = {"trypact", "google", "grpc", "typing_extensions"}
class Finder:
    def find_spec(name, path, target=None):
        if name.partition(".")[0] not in INSTALLED | sys.stdlib_module_names:
            raise ModuleNotFoundError(name, name=name)
sys.meta_path.insert(0, Finder)
"""


def hint(extra: str) -> str:
    return f'in a clone of trypact, run: pip install ".[{extra}]"'


def without(library: str, code: str) -> subprocess.CompletedProcess[str]:
    """Run Python in a process that lacks a library."""
    hidden = f"import sys; sys.modules[{library!r}] = None; {code}"
    return subprocess.run([sys.executable, "-c", hidden], capture_output=True, text=True)


@pytest.mark.parametrize(
    ("library", "name", "extra"),
    [
        ("sqlalchemy", "fence.SqlAlchemyFence", "sqlalchemy"),
        ("psycopg", "fence.PsycopgFence", "psycopg"),
        ("pymongo", "fence.MongoFence", "mongodb"),
        ("redis", "fence.RedisFence", "redis"),
        ("sqlalchemy", "outbox.Outbox", "sqlalchemy"),
        ("redis", "outbox.RedisPublisher", "redis"),
        ("nats", "outbox.JetStreamPublisher", "nats"),
        ("aio_pika", "outbox.RabbitPublisher", "rabbitmq"),
        ("confluent_kafka", "outbox.KafkaPublisher", "kafka"),
        ("rocketmq", "outbox.RocketMqPublisher", "rocketmq"),
        ("sqlalchemy", "inbox.Inbox", "sqlalchemy"),
    ],
)
def test_missing_library_error_of_a_name_names_its_extra(
    library: str, name: str, extra: str
) -> None:
    process = without(library, f"from trypact.{name.replace('.', ' import ')}")
    last = process.stderr.strip().splitlines()[-1]
    # Python may append a module with a similar name.
    assert last.startswith(f"ModuleNotFoundError: trypact.{name} needs {library}; {hint(extra)}")


@pytest.mark.parametrize(
    ("library", "module", "extra"),
    [("opentelemetry", "contrib.otel", "otel"), ("msgspec", "testing", "testing")],
)
def test_missing_library_error_of_a_module_names_its_extra(
    library: str, module: str, extra: str
) -> None:
    process = without(library, f"import trypact.{module}")
    message = f"trypact.{module} needs {library}; {hint(extra)}"
    assert message in process.stderr.strip().splitlines()[-1]


def test_import_of_all_names_needs_no_extra() -> None:
    # These consist of code for the libraries of their extras.
    need_extras = {"trypact.testing", "trypact.contrib.otel", "trypact.django.fields"}
    need_frameworks = {"trypact.contrib.fastapi", "trypact.contrib.flask"}
    modules = {*documented_modules(), "trypact.contrib"} - need_extras - need_frameworks
    imports = "".join(f"from {module} import *\n" for module in sorted(modules))
    code = f"{NO_EXTRAS}{imports}Client, Fence, Message, Delivery"

    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert process.returncode == 0, process.stderr


def test_import_of_all_names_omits_only_those_of_a_missing_library() -> None:
    process = without("django", "from trypact.fence import *; SqlAlchemyFence; DjangoFence")
    assert "NameError: name 'DjangoFence' is not defined" in process.stderr


def test_import_of_all_names_omits_those_of_a_library_that_is_too_old() -> None:
    code = "import pymongo; pymongo.version_tuple = (4, 16); from trypact.fence import *; Fence"
    process = without("django", code)
    assert process.returncode == 0, process.stderr


def test_participant_registers_an_annotated_handler_without_sqlalchemy() -> None:
    code = """import django.db, psycopg, redis, trypact
shop = trypact.Participant("shop", fence=trypact.fence.RedisFence(redis.Redis("127.0.0.1")))
@shop.message("count")
def count(call, pipeline: redis.client.Pipeline): ...
"""
    process = without("sqlalchemy", code)
    assert process.returncode == 0, process.stderr


def test_async_engine_without_driver_names_the_package() -> None:
    code = "from trypact.fence import async_sqlite_engine; async_sqlite_engine('purse.db')"
    process = without("aiosqlite", code)
    assert process.stderr.splitlines()[-1].startswith("ModuleNotFoundError: import of aiosqlite")


def test_unrelated_import_error_names_no_extra() -> None:
    process = without("typing_extensions", "from trypact.fence import SqlAlchemyFence")
    assert "pip install" not in process.stderr
    assert "typing_extensions" in process.stderr


@pytest.mark.parametrize("command", ["outbox", "inbox"])
def test_command_without_its_library_names_the_extra(command: str) -> None:
    run = "from trypact_coordinator.cli.entry import main; sys.exit(main())"
    process = without("sqlalchemy", f"sys.argv = ['trypact', '{command}', 'list']; {run}")
    assert process.returncode == 1
    error, cause, fix = process.stderr.splitlines()
    assert error == f"error: the command {command} cannot be used"
    assert cause == f"cause: trypact {command} needs sqlalchemy; {hint('sqlalchemy')}"
    assert fix == "  fix: Install the missing package and try again."


@pytest.mark.parametrize(
    ("library", "scheme"),
    [("sqlalchemy", "mysql"), ("pymysql", "mysql"), ("psycopg", "postgresql")],
)
def test_participant_serve_without_a_library_names_the_extras(
    library: str, scheme: str, tmp_path: Path
) -> None:
    file = tmp_path / "a.toml"
    file.write_text(f'name = "a"\ndatabase = "{scheme}://a@127.0.0.1:1/a"')
    run = "from trypact_coordinator.cli.entry import main; sys.exit(main())"
    process = without(library, f"sys.argv = ['trypact', 'participant', 'serve', '{file}']; {run}")
    assert process.returncode == 1
    advice = f'{hint("psycopg")} for PostgreSQL, or ".[mysql]" for MySQL and MariaDB'
    assert f"needs {library}; {advice}" in process.stderr


@pytest.mark.parametrize(
    ("library", "name", "extra"),
    [
        ("click", "dev", "server"),
        ("msgspec", "dev", "server"),
        ("msgspec", "conformance", "testing"),
    ],
)
def test_cli_without_an_extra_names_it(library: str, name: str, extra: str) -> None:
    command = "from trypact_coordinator.cli.entry import main; sys.exit(main())"
    process = without(library, f"sys.argv = ['trypact', '{name}']; {command}")
    assert process.returncode == 1
    error, cause, fix = process.stderr.splitlines()
    assert error.startswith("error: ")
    assert cause == f"cause: it needs {library}"
    assert fix == f"  fix: {hint(extra)}"


def with_dependencies(requirements: Iterable[Requirement], extra: str = "") -> Iterator[str]:
    """Return the names of the installed distributions that the requirements need."""
    for each in requirements:
        if each.marker is None or each.marker.evaluate({"extra": extra}):
            yield each.name
            required = list(map(Requirement, distribution(each.name).requires or ()))
            for selected in each.extras or [""]:
                yield from with_dependencies(required, selected)


def link_environment(folder: Path, requirement: str) -> None:
    """Create a virtual environment that has links to only the packages of a requirement."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    names = {"trypact", *with_dependencies(expanded([requirement]))}
    entries = {
        file.parts[0]: str(installed.locate_file(file.parts[0]))
        for installed in map(distribution, names)
        for file in installed.files or ()
    }
    # The paths of scripts begin with "..".
    for name in entries.keys() - {".."}:
        (packages / name).symlink_to(entries[name])


def test_testing_kit_needs_only_its_extra(tmp_path: Path) -> None:
    link_environment(tmp_path / "venv", "trypact[testing,sqlalchemy]")
    tests = shutil.copy(Path(__file__).parent / "testing/application_tests.py", tmp_path)

    command = [tmp_path / "venv/bin/python", "-I", "-m", "pytest", tests]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert process.returncode == 0, process.stdout + process.stderr
