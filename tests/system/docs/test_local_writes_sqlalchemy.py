"""The fragments of the guide on local writes that use SQLAlchemy."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import flask
import pytest
import trypact
from fastapi import FastAPI
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, create_engine, event, insert, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from trypact.contrib.fastapi import Trypact as FastApiTrypact
from trypact.contrib.flask import Trypact as FlaskTrypact
from trypact.fence import SqlAlchemyFence, allow_other_connections, sqlite_engine
from trypact.testing import Environment, assert_atomic

from tests.system.docs.fragments import NAMES, fragments

pytestmark = pytest.mark.long


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    xid: Mapped[str]
    receipt: Mapped[str]


class Buyer(Base):
    __tablename__ = "buyer"
    id: Mapped[int] = mapped_column(primary_key=True)
    points: Mapped[int]


class Pay:
    def try_(self, call: trypact.Call[Any], connection: object) -> str:
        return f"paid {call.request['order']}"

    def confirm(self, call: trypact.Call[Any], connection: object) -> None: ...

    cancel = confirm


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = sqlite_engine(tmp_path / "shop.db")
    Base.metadata.create_all(engine)
    SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        connection.execute(insert(Buyer).values(id=1, points=0))
    yield engine
    engine.dispose()


@pytest.fixture
def wallet(engine: Engine) -> trypact.Participant:
    wallet = trypact.Participant("wallet", fence=SqlAlchemyFence(engine))
    wallet.tcc("pay")(Pay)
    return wallet


def define(fragment: str, **given: object) -> dict[str, Any]:
    names = {**NAMES, "Session": Session, "Order": Order, "Buyer": Buyer, **given}
    exec(fragment, names)
    return names


def rows(engine: Engine, model: type[Base]) -> list[Any]:
    with engine.connect() as connection:
        return list(connection.execute(select(model)))


def test_first_example_stores_only_the_paid_attempt(
    engine: Engine, wallet: trypact.Participant
) -> None:
    (fragment,) = fragments("docs/how-to/local-writes.md", "Example")
    names = define(fragment, engine=engine, app=FastAPI(), Trypact=FastApiTrypact)
    place_order = partial(names["place_order"], "a", 500)

    with Environment([names["shop"], wallet]) as env:
        env.faults("wallet.pay", "try").refuse_once("no_money")
        with pytest.raises(trypact.TransactionCancelled, match="no_money"):
            place_order()
        assert [place_order(), place_order()] == [1, 1]
        env.run(assert_atomic)

    assert rows(engine, Order) == [(1, "a~2", "paid a")]


def test_function_changes_a_row_only_through_its_own_session(engine: Engine) -> None:
    _, wrong, repaired, _ = fragments("docs/how-to/local-writes.md", "`store=` in Python")
    shop = trypact.Participant("shop", fence=SqlAlchemyFence(engine))
    with Session(engine) as session:
        buyer = session.get(Buyer, 1)

    with Environment([shop], participant=shop) as env:
        for fragment, points in (wrong, 0), (repaired, 1):
            assert env.execute("order", [], store=define(fragment, buyer=buyer)["store"]).confirmed
            assert rows(engine, Buyer) == [(1, points)]


def test_function_cancels_the_order_when_its_helper_returns_a_failure(engine: Engine) -> None:
    fragment, *_ = fragments("docs/how-to/local-writes.md", "`store=` in Python")
    results = iter([None, {"error": "coupon_used"}, 7])
    store = define(fragment, create_order=lambda session: next(results))["store"]
    shop = trypact.Participant("shop", fence=SqlAlchemyFence(engine))

    with Environment([shop], participant=shop) as env:
        place_order = partial(env.execute, "order", [], key="a", store=store)
        with pytest.raises(trypact.TransactionCancelled, match="coupon_used"):
            place_order()
        with pytest.raises(trypact.errors.ParticipantError, match="return annotation"):
            place_order()
        outcome = place_order()

    assert (outcome.xid, outcome.value) == ("a~3", 7)


def test_retry_of_the_view_saves_the_order_after_serialization_failures(
    postgres_url: str, wallet: trypact.Participant
) -> None:
    url = postgres_url.replace("postgresql:", "postgresql+psycopg:")
    engine = create_engine(url, isolation_level="SERIALIZABLE")
    Base.metadata.create_all(engine)
    SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        connection.execute(insert(Buyer).values(id=1, points=0))
    (view,) = fragments("docs/how-to/local-writes.md", "Example")
    *_, retry = fragments("docs/how-to/local-writes.md", "`store=` in Python")
    names = define(f"{view}\n{retry}", engine=engine, app=FastAPI(), Trypact=FastApiTrypact)

    def add_points(mapper: object, connection: Any, order: Order) -> None:
        if order.xid in ("a", "a~2"):
            with allow_other_connections(), engine.begin() as rival:
                rival.execute(update(Buyer).values(points=Buyer.points + 1))
        connection.execute(update(Buyer).values(points=Buyer.points + 10))

    event.listen(Order, "before_insert", add_points)
    try:
        with Environment([names["shop"], wallet]) as env:
            assert names["place_order_with_retries"]("a", 500) == 1
            env.run(assert_atomic)
        assert (rows(engine, Order), rows(engine, Buyer)) == ([(1, "a~3", "paid a")], [(1, 12)])
    finally:
        event.remove(Order, "before_insert", add_points)
        engine.dispose()


def test_flask_view_stores_only_the_paid_attempt(
    engine: Engine, wallet: trypact.Participant
) -> None:
    (fragment,) = fragments("docs/how-to/local-writes.md", "`store=` with Flask")
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db = SQLAlchemy(app)
    names = define(fragment, flask=flask, app=app, db=db, Trypact=FlaskTrypact)

    @app.before_request
    def sign_in() -> None:
        flask.g.buyer = db.session.get(Buyer, 1)

    with Environment([names["shop"], wallet]) as env:
        env.faults("wallet.pay", "try").refuse_once("no_money")
        bodies = [app.test_client().put("/orders/7").json for _ in range(3)]
        env.run(assert_atomic)
    with app.app_context():
        db.engine.dispose()

    assert bodies == [{"error": "no_money"}, *[{"id": 1, "number": 7}] * 2]
    assert rows(engine, Order) == [(1, "order-1-7~2", "paid order-1-7")]
