"""The error for a decision inside an open transaction of Django."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import trypact
from asgiref.sync import async_to_sync
from django import test as django_test
from django.db import connections, transaction
from sqlalchemy import make_url
from trypact.fence import DjangoFence, SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment

from tests.support.django_stock import add_database


def execute(mail: trypact.Participant) -> None:
    with Environment([mail]) as env:
        env.execute("order", [trypact.message("mail.send")])


def block(mail: trypact.Participant) -> None:
    with Environment([mail]) as env, env.transaction("order") as tx:
        tx.message("mail.send")


async def execute_async(mail: trypact.Participant) -> None:
    async with Environment([mail]) as env:
        await env.execute("order", [trypact.message("mail.send")])


async def block_async(mail: trypact.Participant) -> None:
    async with Environment([mail]) as env, env.transaction("order") as tx:
        await tx.message("mail.send")


DECISIONS: dict[str, Callable[[trypact.Participant], None]] = {
    "execute": execute,
    "block": block,
    "execute in asyncio.run": lambda mail: asyncio.run(execute_async(mail)),
    "block in asyncio.run": lambda mail: asyncio.run(block_async(mail)),
    "execute in async_to_sync": async_to_sync(execute_async),
    "block in async_to_sync": async_to_sync(block_async),
}


@pytest.fixture
def mail(tmp_path: Path) -> Iterator[trypact.Participant]:
    engine = sqlite_engine(tmp_path / "mail.db")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    mail = trypact.Participant("mail", fence=fence)
    mail.message("send")(lambda call, connection: None)
    yield mail
    engine.dispose()


@pytest.fixture
def alias(tmp_path: Path) -> Iterator[str]:
    alias = add_database(make_url(f"sqlite:///{tmp_path}/shop.db"))
    connections[alias].ensure_connection()
    yield alias
    connections[alias].close()
    del connections.databases[alias]


@pytest.mark.parametrize("opened_by", ["atomic", "atomic in a TestCase", "set_autocommit"])
@pytest.mark.parametrize("decision", DECISIONS)
def test_client_rejects_an_open_transaction(
    decision: str,
    opened_by: str,
    mail: trypact.Participant,
    alias: str,
) -> None:
    class Case(django_test.TestCase):
        databases = frozenset({alias})

    with ExitStack() as stack:
        if "TestCase" in opened_by:
            stack.callback(Case._rollback_atomics, Case._enter_atomics())
        DECISIONS[decision](mail)

        if opened_by == "set_autocommit":
            transaction.set_autocommit(False, alias)
        else:
            stack.enter_context(transaction.atomic(alias))
        with pytest.raises(trypact.errors.InvalidRequest, match=f"{alias!r}.*store=function"):
            DECISIONS[decision](mail)


def test_client_accepts_an_independent_transaction(mail: trypact.Participant, alias: str) -> None:
    with Environment([mail]) as env, transaction.atomic(alias):
        assert env.execute("order", [trypact.message("mail.send")], independent=True).confirmed
        with env.transaction("order", independent=True) as tx:
            tx.message("mail.send")
        assert tx.outcome.confirmed


def test_client_accepts_the_transaction_of_a_handler(alias: str) -> None:
    fence = DjangoFence(alias)
    fence.create_tables()
    shop = trypact.Participant("shop", fence=fence)

    @shop.saga("start", compensation=False)
    def start(call: trypact.Call[None], connection: object) -> None:
        with env.transaction("inner", requires=[]):
            assert connections[alias].in_atomic_block

    with Environment([shop]) as env:
        assert env.execute("order", [trypact.saga("shop.start")]).confirmed
