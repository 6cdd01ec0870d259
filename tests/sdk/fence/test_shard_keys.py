"""The shard key of a call. tests/system/vitess runs the fence on shards."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, make_url
from trypact._call import PENDING, IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact.errors import CompletionTooEarly
from trypact.fence import ExternalFence, SqlAlchemyFence, fence_table
from trypact.fence._sql.shard_keys import shard_column, shard_key

from tests.support.calls import run_call, run_effect

COLUMN = shard_column(fence_table(MetaData(), shard_by="account"))
CALL = IncomingCall("order-1", "b", "bank.pay", Kind.SAGA, Operation.TRY)


@pytest.mark.parametrize(
    ("payload", "key"),
    [
        (b'{"account": "Zo\\u00eb"}', "Zoë"),
        (b'{"account": 17}', "17"),
        (b'{"account": "17"}', "17"),
        # A no-break space, a non-joiner, and a character that Unicode has not assigned yet.
        (b'{"account": "\\u00a0\\u200c\\u0378"}', "\u00a0\u200c\u0378"),
    ],
)
def test_shard_key_is_the_field_of_the_payload(payload: bytes, key: str) -> None:
    assert shard_key(CALL._replace(payload=payload, metadata={"account": "other"}), COLUMN) == key


@pytest.mark.parametrize(
    "payload",
    [
        *(
            b"",
            b"\xff\x00",
            b'"account"',
            b"[1]",
            b"{}",
            b'{"account": null}',
            b'{"account": 17.0}',
        ),
        *(b'{"account": "\\ud800"}', b'{"account": "%b"}' % (b"x" * 256)),
    ],
    ids=lambda payload: repr(payload[:24]),
)
def test_shard_key_falls_back_to_the_metadata_and_the_xid(payload: bytes) -> None:
    call = CALL._replace(payload=payload)

    assert shard_key(call._replace(metadata={"account": "ada"}), COLUMN) == "ada"
    assert shard_key(call, COLUMN) == "order-1"


@pytest.mark.parametrize("field", ["payer.id", "a b", "x" * 56])
def test_fence_table_rejects_a_field_that_cannot_name_a_column(field: str) -> None:
    with pytest.raises(ValueError, match="shard_by must have"):
        fence_table(MetaData(), shard_by=field)


@pytest.mark.mysql
@pytest.mark.parametrize("is_external", [False, True])
def test_completer_claims_no_row_before_it_knows_the_shard(
    mysql_url: str, is_external: bool
) -> None:
    """A claim with a guessed key would wait for the Try, and then search all shards for its row."""
    engine = create_engine(make_url(mysql_url).set(drivername="mysql+pymysql"), poolclass=NullPool)
    rows = SqlAlchemyFence(engine, table=fence_table(MetaData(), shard_by="account"))
    rows.create_tables()
    fence, key = ExternalFence(rows) if is_external else rows, (CALL.xid, CALL.branch_id)

    def complete_early() -> None:
        assert fence.completed_answer(key, Operation.TRY) is None
        with pytest.raises(CompletionTooEarly):
            run_effect(fence, *key, "try", lambda db: b"1")

    with ThreadPoolExecutor() as pool:
        call = CALL._replace(payload=b'{"account": "ada"}')
        run_call(rows, call, lambda *_: pool.submit(complete_early).result() or PENDING)

    assert run_effect(fence, *key, "try", lambda db: b"1") == Ok(b"1")
    assert fence.completed_answer(key, Operation.TRY) == Ok(b"1")
