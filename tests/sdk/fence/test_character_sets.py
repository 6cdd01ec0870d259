"""A Python fence stores each result and each reason on a connection that lacks some characters."""

import pytest
import sqlalchemy as sa
from trypact import Call, Participant, Refuse
from trypact._call import Ok, Refused
from trypact.fence import SqlAlchemyFence

from tests.sdk.fence.inventory import call
from tests.support.calls import answer_one

pytestmark = pytest.mark.long

TEXT = "ü谢😀"


@pytest.mark.parametrize(
    ("server", "driver", "query"),
    [
        ("postgres", "postgresql+psycopg", {"client_encoding": "LATIN1"}),
        ("mariadb", "mariadb+pymysql", {"charset": "utf8"}),
        ("mariadb", "mariadb+pymysql", {"charset": "latin1"}),
    ],
)
def test_fence_answers_with_characters_that_its_connection_lacks(
    request: pytest.FixtureRequest, server: str, driver: str, query: dict[str, str]
) -> None:
    url = sa.make_url(request.getfixturevalue(f"{server}_url")).set(drivername=driver, query=query)
    fence = SqlAlchemyFence(sa.create_engine(url, poolclass=sa.NullPool))
    fence.create_tables()
    inventory, cancelled = Participant("inventory", fence=fence), []

    @inventory.tcc("reserve")
    class Reserve:
        def try_(self, call: Call[str], connection: sa.Connection) -> str:
            if call.xid == "refused":
                raise Refuse(call.request)
            return call.request

        def confirm(self, call: Call[str], connection: sa.Connection) -> None: ...

        def cancel(self, call: Call[str], connection: sa.Connection) -> None:
            cancelled.append(call.try_result())

    assert answer_one(inventory, call("try", "x", TEXT)) == Ok(f'"{TEXT}"'.encode())
    assert answer_one(inventory, call("cancel", "x", TEXT)) == Ok()
    assert cancelled == [TEXT]
    assert answer_one(inventory, call("try", "refused", TEXT)) == Refused(TEXT)
    assert answer_one(inventory, call("try", "refused", TEXT)) == Refused(r"\xfc\u8c22\U0001f600")
