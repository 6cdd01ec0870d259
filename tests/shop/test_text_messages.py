"""Text messages, from the notices of transactions to the sandbox of the SMS provider."""

import json
from contextlib import closing
from functools import partial
from pathlib import Path

import httpx
import pytest
from sqlalchemy import select
from trypact import notice
from trypact.testing import Environment
from trypact_shop.contracts.notification import SEND, SendRequest
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.notification import actions, tables
from trypact_shop.v1 import order_pb2

from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer
from tests.support.shop.deployments import on_all_databases
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = [pytest.mark.soak, pytest.mark.long]


@on_all_databases
def test_text_message_is_sent_after_an_outage_of_the_provider(cluster: ShopCluster) -> None:
    buyer, url = Buyer(cluster), f"http://{cluster.gateway.endpoint}"
    buyer.save_address()
    log = cluster.participants["notification"].log
    with httpx.Client(base_url=url, timeout=TIMEOUT, trust_env=False) as sandbox:
        sandbox.post("/faults", data={"providers": "refused"})
        try:
            order = buyer.submit(buyer.request())
            assert order.status == order_pb2.ORDER_STATUS_PAID
            wait_for("a request fails", lambda: "result: the SMS" in log.read_text(), TIMEOUT)
        finally:
            sandbox.post("/faults")
        line = f"{RECIPIENT['mobile']}  Your order {order.order_id} has been placed."
        assert wait_for("the text", lambda: sandbox.get("/sms").text.count(line), TIMEOUT) == 1


async def test_text_messages_have_distinct_references_when_ids_have_slashes(tmp_path: Path) -> None:
    by_sms = partial(actions.participant, by_sms=True)
    url = f"sqlite:///{tmp_path}/notification.db"
    with closing(ParticipantHarness(url, tables.metadata, by_sms)) as harness:
        async with Environment([harness.participant]) as env:
            for xid, branch_id in (("a/b", "c"), ("a", "b/c"), ("a%2Fb", "c")):
                branch = notice(SEND, SendRequest(1, 7, "order.submit"), id=branch_id)
                await env.execute("order.submit", [branch], xid=xid)
            await env.advance(seconds=1)
        with harness.engine.connect() as connection:
            payloads = connection.scalars(select(tables.outbox.table.c.payload)).all()

    assert len({json.loads(each)["reference"] for each in payloads}) == 3
