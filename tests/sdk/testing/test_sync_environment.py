"""Views of Flask with a `SyncClient`, in tests without an event loop."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import flask
import pytest
import trypact
from sqlalchemy import text
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, assert_atomic

from tests.support.pages import sections

SHOWN = (
    ("docs/how-to/frameworks.md", "HTTP responses"),
    ("docs/how-to/frameworks.md", "Tests of views"),
)
client = trypact.SyncClient("127.0.0.1:1")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[SimpleNamespace]:
    app, engine = flask.Flask("station"), sqlite_engine(tmp_path / "train.db")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE effects (effect TEXT)"))
    train = trypact.Participant("train", fence=fence)

    def write(call: trypact.Call[Any], connection: Any) -> None:
        effect = f"{call.operation} in {flask.current_app.name}"
        connection.execute(text("INSERT INTO effects VALUES (:effect)"), {"effect": effect})

    def effects() -> list[str]:
        with engine.connect() as connection:
            return list(connection.scalars(text("SELECT effect FROM effects")))

    @app.put("/bookings/<xid>")
    def book(xid: str) -> str:
        return client.execute("booking", [trypact.tcc("train.hold")], xid=xid).xid

    train.tcc("hold")(SimpleNamespace(try_=write, confirm=write, cancel=write))
    train.wsgi(context=app.app_context)
    names = {"app": app, "train": train, "trypact": trypact}
    for page, heading in SHOWN:
        (block,) = sections(page)[heading]
        exec(block.text, names)
    yield SimpleNamespace(**names, effects=effects)
    engine.dispose()


def test_frameworks_page_tests_a_view(site: SimpleNamespace, trypact_env: Any) -> None:
    site.test_booking_survives_a_lost_reply(trypact_env)

    assert site.effects() == ["try in station", "confirm in station"]


def test_sync_client_times_out_in_virtual_time(site: SimpleNamespace, trypact_env: Any) -> None:
    with trypact_env(site.train) as env:
        env.crash_at("after-decision")
        response = site.app.test_client().put("/bookings/1")
        assert (response.status_code, response.headers["Retry-After"]) == (503, "1")
        assert 10 < env.elapsed < 30

        env.restart()
        env.run(assert_atomic)

    assert site.effects() == ["try in station", "confirm in station"]


def test_sync_client_uses_its_address_after_the_block(site: SimpleNamespace) -> None:
    with trypact.SyncClient("127.0.0.1:1", request_timeout=0.1) as own:
        with pytest.raises(KeyError, match="other"), Environment([site.train]):
            own.actions()["train.other"]

        with pytest.raises(trypact.CoordinatorUnavailable, match=r"127\.0\.0\.1:1"):
            own.actions()
