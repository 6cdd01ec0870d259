"""The code and the text of a refusal, from the handler to the initiator."""

import pickle
from typing import Any

import pytest
import trypact
from trypact import Refuse, saga, statement
from trypact._shared.protocol.limits import REASON_BYTES_MAX, REFUSAL_CODE_CHARACTERS_MAX
from trypact.testing import Environment

from tests.sdk.testing.warehouse import Warehouse

LONGEST = "c" * REFUSAL_CODE_CHARACTERS_MAX
NO_ROW = "DELETE FROM shelf WHERE 1 = 0"


def refusing(*arguments: str, failed: bool = False) -> Any:
    def refuse(call: trypact.Call[Any], connection: Any) -> None:
        raise Refuse(*arguments, failed=failed)

    return staticmethod(refuse)


def environment(warehouse: Warehouse, handler: Any) -> Environment:
    @warehouse.participant.saga("sell")
    class Sell:
        try_ = handler
        cancel = statement(NO_ROW)

    return Environment([warehouse.participant])


@pytest.mark.parametrize(
    ("handler", "code", "text"),
    [
        (refusing("sold_out", "tea: 茶\n2 left"), "sold_out", "tea: 茶\n2 left"),
        (refusing("sold_out"), "sold_out", ""),
        (refusing("SOLD_OUT: 2 left"), "SOLD_OUT", "2 left"),
        (refusing("no tea: 2 left"), "", "no tea: 2 left"),
        (refusing(LONGEST, "t" * REASON_BYTES_MAX), LONGEST, "t" * 955 + "…"),
        (statement(NO_ROW, refuse="sold_out"), "sold_out", ""),
        (statement(NO_ROW, refuse=("sold_out", "no tea")), "sold_out", "no tea"),
    ],
    ids=["both", "code", "encoded", "text", "longest", "statement-code", "statement-both"],
)
async def test_initiator_reads_code_and_text_of_a_refusal(
    warehouse: Warehouse, handler: Any, code: str, text: str
) -> None:
    async with environment(warehouse, handler) as env:
        with pytest.raises(trypact.TransactionCancelled) as cancelled:
            await env.execute("order", [saga("warehouse.sell")], xid="x")
        with pytest.raises(trypact.BranchRefused) as refused:
            async with env.transaction("order") as tx:
                await tx.try_("warehouse.sell", kind="saga")
        outcome = await env.get("x")

    for seen in (cancelled.value, refused.value, outcome):
        refusal = pickle.loads(pickle.dumps(seen.refusal))
        assert (refusal.code, refusal.text) == (code, text)


async def test_failed_transaction_has_no_refusal(warehouse: Warehouse) -> None:
    async with environment(warehouse, refusing("bug", "a secret", failed=True)) as env:
        with pytest.raises(trypact.TransactionFailed) as failed:
            await env.execute("order", [saga("warehouse.sell")])

    assert (failed.value.reason, failed.value.refusal) == ("bug: a secret", None)


@pytest.mark.parametrize("code", ["", "sold out", "a: b", "a\n", LONGEST + "c"])
def test_refuse_rejects_a_code_that_the_initiator_could_not_read(code: str) -> None:
    with pytest.raises(ValueError, match="such as 'out_of_stock'"):
        Refuse(code, "2 left")
