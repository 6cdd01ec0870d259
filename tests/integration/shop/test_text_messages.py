"""Text messages, from the notices of transactions to the sandbox of the SMS provider."""

import httpx
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.v1 import order_pb2

from tests.integration.shop.buyer import TIMEOUT, Buyer
from tests.integration.shop.conftest import on_all_databases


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
        line = f"139  Your order {order.order_id} has been placed."
        assert wait_for("the text", lambda: sandbox.get("/sms").text.count(line), TIMEOUT) == 1
