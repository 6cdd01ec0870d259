"""The shard key of a call. tests/system/vitess runs the fence on shards."""

import pytest
from sqlalchemy import MetaData
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.fence import fence_table
from trypact.fence._sql.shard_keys import shard_column, shard_key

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
