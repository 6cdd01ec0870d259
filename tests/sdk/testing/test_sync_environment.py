"""Views of Flask with a `SyncClient`, in tests without an event loop."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import flask
import pytest
import trypact
from sqlalchemy import text
from trypact.contrib.flask import Trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, assert_atomic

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
    pact = Trypact(participants=[train])
    yield SimpleNamespace(app=app, train=train, pact=pact, effects=effects)
    engine.dispose()


def test_handlers_get_the_context_of_a_later_application(
    site: SimpleNamespace, trypact_env: Any
) -> None:
    with trypact_env(site.train) as env:
        site.pact.init_app(site.app)
        env.faults("train.hold").lose_reply()
        assert site.app.test_client().put("/bookings/1").status_code == 200

    assert site.effects() == ["try in station", "confirm in station"]


def test_sync_client_times_out_in_virtual_time(site: SimpleNamespace, trypact_env: Any) -> None:
    site.pact.init_app(site.app)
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
