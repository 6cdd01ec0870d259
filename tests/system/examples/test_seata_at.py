"""The purchase of Seata's AT samples runs as examples/file/seata_at describes it."""

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from tests.support.repository import ROOT
from tests.support.routines import Session
from tests.support.sandbox import Sandbox
from tests.support.servers.process import free_address
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.processes

# As in the samples, each column may be null, and `user_id` is not unique.
ID = "id int AUTO_INCREMENT PRIMARY KEY"
TABLES = (
    f"CREATE TABLE account_tbl ({ID}, user_id varchar(255), money int DEFAULT 0) CHARSET=utf8",
    f"CREATE TABLE stock_tbl ({ID}, commodity_code varchar(255) UNIQUE, count int) CHARSET=utf8",
    f"CREATE TABLE order_tbl ({ID}, user_id text, commodity_code text, count int, money int)",
    "INSERT INTO account_tbl VALUES (1, 'U100001', 999)",
    "INSERT INTO stock_tbl VALUES (1, 'C00321', 100)",
)
EXAMPLE = ROOT / "examples/file/seata_at"
SHOWN_URL = "mysql://shop@127.0.0.1:3306/seata"


@pytest.fixture
def sandbox(tmp_path: Path, processes: None) -> Iterator[Sandbox]:
    with closing(Sandbox(tmp_path)) as sandbox:
        yield sandbox


def test_at_sample_buys_what_the_balance_covers(sandbox: Sandbox, mariadb_url: str) -> None:
    migration, file, purchase = (
        (EXAMPLE / name).read_text() for name in ("migrate.sql", "shop.toml", "purchase.json")
    )
    (sandbox.folder / "shop.toml").write_text(file.replace(SHOWN_URL, mariadb_url))
    http = free_address()

    def buy(number: int) -> int:
        url = f"http://{http}/v1/transactions/purchase-{number}?until=settled"
        headers = {"content-type": "application/json"}
        return httpx.put(
            url, content=purchase, headers=headers, timeout=SECONDS_MAX, trust_env=False
        ).status_code

    with closing(Session(mariadb_url, autocommit=True)) as session:
        for statement in (*TABLES, migration):
            session.execute(statement)
        serve = f"trypact dev --listen {sandbox.address} --http-listen {http} --console-listen off"
        sandbox.terminal(serve, r"listening on \S+")
        sandbox.terminal("trypact participant serve shop.toml", "is registered")

        with ThreadPoolExecutor(5) as buyers:
            assert Counter(buyers.map(buy, range(5))) == {200: 2, 409: 3}

        orders = "SELECT user_id, commodity_code, count, money FROM order_tbl"
        wait_until(lambda: len(session.execute(orders)) >= 2)
        assert session.execute(orders) == [("U100001", "C00321", 2, 400)] * 2
        assert session.execute("SELECT count, money FROM stock_tbl, account_tbl") == [(96, 199)]
