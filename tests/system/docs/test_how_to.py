"""The commands of the how-to pages run and print the output that they show."""

import asyncio
import inspect
import re
import shlex
import subprocess
from collections.abc import Callable
from typing import Any

import pytest
import trypact
import trypact.outbox
from trypact_shop.demo.ports import Ports
from trypact_shop.demo.processes import find_trypact
from trypact_shop.runtime.process.endpoints import (
    ENDPOINTS,
    PAYMENT_HTTP_VARIABLE,
    STOREFRONT_VARIABLE,
    environment_variable,
)

from tests.support.pages import Block, sections
from tests.support.repository import ROOT
from tests.support.sandbox import Sandbox
from tests.support.servers.mysql import MySqlServer
from tests.support.servers.process import ServerProcess

pytestmark = pytest.mark.long

REGISTERED = "is registered with the coordinator"


@pytest.mark.soak
async def test_client_page_examples_print_shown_output(sandbox: Sandbox) -> None:
    page = sections("docs/how-to/client.md")
    sandbox.start_coordinator()
    for blocks in page.values():
        sandbox.save(blocks)
    _, start = page["Example participant"]
    hotel = sandbox.terminal(start.text, REGISTERED)

    _, reserve, reserved, *_ = page["Execute a transaction"]
    assert sandbox.run(reserve.text) == reserved.text

    queries = page["Query the status of a transaction"]
    again, unknown, _, get, confirmed, cancel, cancelled = queries
    hotel.kill()
    assert sandbox.run(again.text) == unknown.text
    sandbox.terminal(start.text, REGISTERED)
    assert sandbox.run(get.text) == confirmed.text
    assert "".join(map(sandbox.run, cancel.text.splitlines())) == cancelled.text

    _, book, booked, *_ = page["Interactive transactions"]
    assert "".join(map(sandbox.run, book.text.splitlines())) == booked.text


@pytest.mark.soak
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
async def test_approval_example_prints_the_shown_output(
    sandbox: Sandbox, database: str, request: pytest.FixtureRequest
) -> None:
    blocks = sections("docs/how-to/long-running-operations.md")["Example"]
    if database == "postgresql":
        url = request.getfixturevalue("postgres_url")
        sandbox.environment["LOANS_DATABASE"] = url.replace(
            "postgresql://", "postgresql+psycopg://"
        )
    sandbox.start_coordinator()
    sandbox.save(blocks)
    start, quick, answers, large, explaining, approving, approved = blocks[3:10]
    sandbox.terminal(start.text, REGISTERED)

    assert "".join(map(sandbox.run, quick.text.splitlines())) == answers.text

    first, second = large.text.splitlines()
    explain_first, explain_second = explaining.text.splitlines()
    approve_first, approve_second = approving.text.splitlines()
    ada = asyncio.create_task(asyncio.to_thread(sandbox.run, first))
    await asyncio.to_thread(sandbox.run_until, explain_first, "the result of Try of branch lend")
    bob = asyncio.create_task(asyncio.to_thread(sandbox.run, second))
    await asyncio.to_thread(sandbox.run_until, explain_second, "loan-3 is being reviewed")
    assert "approved by Grace" in await asyncio.to_thread(sandbox.run, approve_first)
    await asyncio.to_thread(sandbox.run_until, approve_second, "approved by Grace")
    assert await ada + await bob == approved.text


@pytest.mark.soak
def test_several_coordinators_page_commands_run(sandbox: Sandbox, postgres_url: str) -> None:
    page = sections("docs/how-to/high-availability.md")
    (start,), (workers,), (list_, shown) = (
        page[title]
        for title in ("Coordinator cluster", "Multiple workers on one machine", "Cluster status")
    )
    text = (ROOT / "docs/how-to/high-availability.md").read_text()
    (generate,) = re.findall(r"admin token once, with `(.+?)`", text)
    subprocess.run(["/bin/sh", "-c", generate], cwd=sandbox.folder, check=True)
    addresses = []
    for block in (start, workers):
        command = block.text.strip().replace("postgresql://trypact@db/journal", postgres_url)
        command = re.sub(r":70\d0", ":0", command).replace("workers 4", "workers 2")
        command += "" if "--listen" in command else " --listen 127.0.0.1:0"
        process = sandbox.terminal(f"{command} --admin-socket off", r"listening on \S+")
        addresses.append(process.wait_for(r"listening on (\S+)")[1])
    sandbox.environment["TRYPACT_SERVER"] = ",".join(addresses).replace("0.0.0.0", "127.0.0.1")
    sandbox.environment["TRYPACT_TOKEN_FILE"] = "admin.token"

    titles, *rows = sandbox.run(list_.text).splitlines()
    assert titles.split() == shown.text.splitlines()[0].split()
    assert len(rows) == 3


def test_deploy_page_starts_a_coordinator_with_the_shown_mysql_privileges(
    sandbox: Sandbox, mysql_server: MySqlServer
) -> None:
    """The user is new, so the server has not cached its password, as after a restart."""
    grants, start = sections("docs/how-to/deploy.md")["MySQL or MariaDB"]
    for statement in grants.text.strip().splitlines():
        mysql_server.execute(statement)
    command = start.text.strip().replace("@db/", f"@127.0.0.1:{mysql_server.port}/")

    process = sandbox.terminal(f"{command} --listen 127.0.0.1:0", r"listening on \S+")

    sandbox.environment["TRYPACT_SERVER"] = process.wait_for(r"listening on (\S+)")[1]
    assert len(sandbox.run("trypact cluster").splitlines()) >= 2
    assert "total" in sandbox.run(f"trypact journal verify --journal {command.split()[-1]}")


def start_shop(sandbox: Sandbox, up: Block, export: Block) -> ServerProcess:
    """Start the shop, and require tokens as its own coordinator does, which has fixed ports."""
    shop = sandbox.terminal(up.text, "Ctrl-C stops all")
    variable, _, token = export.text.split()[1].partition("=")
    sandbox.environment[variable] = token
    sandbox.run("trypact shop credentials --require-tokens")
    return shop


@pytest.mark.soak
async def test_sample_application_page_commands_print_shown_output(sandbox: Sandbox) -> None:
    page = sections("participants/README.md")
    sandbox.start_coordinator()
    listens = [*map(environment_variable, ENDPOINTS), PAYMENT_HTTP_VARIABLE, STOREFRONT_VARIABLE]
    listens.append("TRYPACT_SHOP_GATEWAY_LISTEN")
    ports = Ports(len(listens))
    for variable, port in zip(listens, ports.numbers, strict=True):
        sandbox.environment[variable] = f"127.0.0.1:{port}"
    shop = start_shop(sandbox, *page["Start the shop"])

    (place,) = (block.text.splitlines() for block in page["Place orders"])
    assert "balance 186.50 = to pay 0.00" in sandbox.run(place[0])
    assert "refused by inventory: out_of_stock" in sandbox.run_unchecked(place[1]).stdout

    show, add_seller = page["Call any method"]
    listed = "".join(map(sandbox.run, show.text.splitlines()))
    assert [word in listed for word in ("_PAID", "teapot", "18650", "_USED")] == [True] * 4
    script = add_seller.text.replace("trypact shop", f"{shlex.quote(find_trypact())} shop")
    assert "ROLE_SELLER" in sandbox.run(shlex.join(["/bin/sh", "-ec", script]))

    (unpaid,) = (block.text for block in page["Pay and cancel"])
    for fault in ("none", "lost"):
        order = sandbox.run(unpaid)
        assert "balance 8.00 = to pay 14.00" in order
        assert "  paid  " in sandbox.run(f"trypact shop pay {order.split()[1]} --callback {fault}")

    (voucher,) = page["Vouchers, codes and bookings"]
    assert re.search(r"(?s)  shipped  .*\n  code \S", sandbox.run(voucher.text))

    (sold,) = (block.text.splitlines() for block in page["Order types"])
    assert ["  received  " in sandbox.run(line) for line in sold] == [True, True]

    sandbox.run_until(page["Order events"][-1].text, "DONE")

    suspend, explain, resume, _, accounts, kill = (
        b.text.splitlines() for b in page["Stop a participant"]
    )
    stop, cont = (["pkill", f"-{name}", "-P", str(shop.pid), "-f"] for name in ("STOP", "CONT"))
    assert suspend[0] == f"{stop[0]} {stop[1]} -f 'trypact_shop.runtime.serve balance'"
    assert resume[0] == f"{cont[0]} {cont[1]} -f 'trypact_shop.runtime.serve balance'"
    await asyncio.to_thread(subprocess.run, [*stop, "runtime.serve balance"], check=True)
    placed = asyncio.create_task(asyncio.to_thread(sandbox.run_unchecked, suspend[1]))
    await asyncio.to_thread(sandbox.run_until, explain[0], "balance")
    await asyncio.to_thread(subprocess.run, [*cont, "runtime.serve balance"], check=True)
    await placed
    assert '"money_frozen_cents": 0,' in sandbox.run(accounts[0])
    assert kill == ["pkill -9 -f 'trypact_shop.runtime.serve balance'"]
    kill_child = ["pkill", "-9", "-P", str(shop.pid), "-f", "runtime.serve balance"]
    await asyncio.to_thread(subprocess.run, kill_child, check=True)
    message = await asyncio.to_thread(
        shop.wait_for, r"balance was killed .*; restart it with: (.*)"
    )
    assert "-m trypact_shop.runtime.serve balance --coordinator" in message[1]
    ports.close()


@pytest.mark.parametrize("describe", [trypact.tcc, trypact.saga, trypact.message, trypact.notice])
def test_branches_page_lists_all_parameters(
    describe: Callable[..., Any],
) -> None:
    page = (ROOT / "docs/how-to/branch-kinds.md").read_text()
    words = set(inspect.signature(describe).parameters) - {"action", "payload"}

    assert f"| `{describe.__name__}` |" in page
    assert [word for word in words if f"{word}=" not in page] == []


def test_frameworks_page_describes_each_fence() -> None:
    page = (ROOT / "docs/how-to/frameworks.md").read_text()
    fences = {name for name in trypact.fence.__all__ if name.endswith("Fence")} - {"Fence"}

    assert [name for name in fences if f"`{name}" not in page] == []


def test_outbox_page_lists_every_publisher() -> None:
    page = (ROOT / "docs/how-to/outbox.md").read_text()
    publishers = {name for name in trypact.outbox.__all__ if name.endswith("Publisher")}

    assert [name for name in publishers - {"Publisher"} if f"| `{name}(" not in page] == []


def test_client_page_shows_the_default_timeouts() -> None:
    page = (ROOT / "docs/how-to/client.md").read_text()
    entry = r"(?m)^\* \*\*`--(call|default)-timeout`\*\* \(`\w+`, default `(\w+)`"
    actual = dict(re.findall(entry, (ROOT / "docs/reference/configuration.md").read_text()))

    assert actual == {"call": "5s", "default": "1m"}
    assert "| default | 5 s | 60 s |" in page
