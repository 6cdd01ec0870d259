"""The handler functions of the examples and guides refuse amounts that are not positive integers.

Each program runs until it would serve its participant, which then gets the calls directly.
"""

import multiprocessing
import os
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, NoReturn
from unittest import mock

import pytest
from trypact import Participant
from trypact._call import IncomingCall, Refused
from trypact._enums import Kind, Operation

from tests.support.calls import answer_one
from tests.support.language_services import SECRET
from tests.support.pages import files, sections
from tests.support.repository import ROOT
from tests.support.servers.mongodb import ReplicaSet
from tests.support.servers.redis import RedisServer

pytestmark = pytest.mark.processes

VALID = "2"
AMOUNTS = ("-5", "0.4", "1.5", '"2"', '"NaN"', "true", "null", "[2]", VALID)


class Example(NamedTuple):
    program: str
    verb: str
    # JSON with a placeholder for the amount.
    payload: str = "%s"
    arguments: tuple[str, ...] = ("1",)
    # The page that shows the program; empty for a file in examples/.
    page: str = ""
    # Serves the participant, if importing the program does not.
    serve: str = ""


EXAMPLES = [
    Example("async_participant.py", "hold", '{"cents": %s}'),
    Example(
        "fastapi_app.py",
        "reserve",
        '{"quantity": %s}',
        serve="fence.create_tables(); warehouse.run()",
    ),
    Example(
        "fastapi_participant.py",
        "charge",
        '{"cents": %s}',
        serve="fence.create_tables()\n"
        "with engine.begin() as db: db.execute(text('CREATE TABLE fees (pending, earned)'))\n"
        "fees.run()",
    ),
    Example("fence_django.py", "reserve"),
    Example("fence_external.py", "charge", '{"cents": %s}'),
    Example("fence_mongodb.py", "reserve", '{"quantity": %s}', ("{mongodb}", "1")),
    Example("fence_mysql.py", "reserve", '{"quantity": %s}', ("{mariadb}", "1")),
    Example("fence_psycopg.py", "reserve", '{"quantity": %s}', ("{postgres}", "1")),
    Example("fence_redis.py", "reserve", '{"quantity": %s}', ("{redis}", "1")),
    Example("flask_app.py", "hold", serve="fence.create_tables(); train.run()"),
    Example("interactive.py", "hold", arguments=("1", "1")),
    Example("interactive.py", "charge", arguments=("1", "1")),
    Example("joining_http.py", "hold", serve="theatre.run()"),
    Example("message.py", "add_points"),
    Example("mixed.py", "add_miles"),
    Example("pending.py", "lend", '{"cents": %s}'),
    Example("sync.py", "hold", arguments=("serve",)),
    Example("tcc.py", "reserve", '{"quantity": %s}'),
    Example(
        "testing_a_participant.py",
        "reserve",
        '{"pieces": %s}',
        serve="create_tables(); make_warehouse().run()",
    ),
    Example("testing_simulate.py", "pay", '{"cents": %s}', serve="Bank().open()[0].run()"),
    Example("two_databases.py", "change"),
    Example("wallet.py", "pay", '{"buyer": "ada", "cents": %s}', page="../README.md"),
    Example("hotel.py", "hold", '{"nights": %s}', page="how-to/client.md"),
    Example("hotel.py", "charge", '{"cents": %s}', page="how-to/client.md"),
    Example(
        "loans.py",
        "lend",
        '{"borrower": "ada", "cents": %s}',
        page="how-to/long-running-operations.md",
    ),
    Example("warehouse.py", "reserve", '{"pieces": %s}', page="how-to/test-your-participant.md"),
]


class Served(Exception):
    """Ends a program that is about to serve the participant in `args`."""


def source_of(example: Example) -> str:
    if not example.page:
        return (ROOT / "examples" / example.program).read_text()
    page = sections(f"docs/{example.page}")
    return files([block for blocks in page.values() for block in blocks])[example.program]


def participant_of(example: Example) -> Participant:
    def stop(participant: Participant, *arguments: Any, **options: Any) -> NoReturn:
        raise Served(participant)

    sys.argv = [example.program, *example.arguments]
    names = {"__name__": __name__ if example.serve else "__main__"}
    with mock.patch.multiple(Participant, serve=stop, run=stop), pytest.raises(Served) as served:
        exec(f"{source_of(example)}\n{example.serve}", names)
    participant: Participant = served.value.args[0]
    return participant


def amounts_not_refused(example: Example, folder: Path) -> list[str]:
    os.chdir(folder)
    os.environ["TRYPACT_SIGNING_SECRET"] = SECRET
    participant = participant_of(example)
    kind = participant.actions[example.verb][0]
    operation = Operation.TRY if kind in (Kind.TCC, Kind.SAGA) else Operation.DELIVER

    def answer(number: int, amount: str) -> object:
        payload = example.payload % amount
        action = f"{participant.name}.{example.verb}"
        call = IncomingCall(
            f"{folder.name}-{number}", "b", action, kind, operation, payload=payload.encode()
        )
        try:
            return answer_one(participant, call)
        except Exception as error:  # Some examples demonstrate a failure, which is no refusal.
            return error

    return [
        one for number, one in enumerate(AMOUNTS) if not isinstance(answer(number, one), Refused)
    ]


@pytest.mark.one_case
@pytest.mark.processes
@pytest.mark.parametrize(
    "example", EXAMPLES, ids=lambda one: f"{one.page} {one.program} {one.verb}".strip()
)
def test_example_refuses_negative_fractional_and_mistyped_amounts(
    example: Example,
    tmp_path: Path,
    postgres_url: str,
    mariadb_url: str,
    redis_server: RedisServer,
    mongodb_server: ReplicaSet,
) -> None:
    mariadb = mariadb_url.replace("mysql:", "mysql+pymysql:")
    urls = {"{postgres}": postgres_url, "{mariadb}": mariadb, "{redis}": redis_server.url}
    urls["{mongodb}"] = mongodb_server.url("shop")
    example = example._replace(arguments=tuple(urls.get(one, one) for one in example.arguments))
    # A new process, because the programs configure logging and Django.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    with ProcessPoolExecutor(1, context) as process:
        passed = process.submit(amounts_not_refused, example, tmp_path).result()

    # The action `change` has a signed amount, and its initiator checks the direction.
    assert passed == (["-5", VALID] if example.verb == "change" else [VALID])
