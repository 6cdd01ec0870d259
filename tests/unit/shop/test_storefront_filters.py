"""The wording of the services' messages on the web pages."""

from trypact_shop.storefront.filters import reason_text
from trypact_shop.v1 import order_pb2


def test_reason_text_explains_the_code_of_a_gateway() -> None:
    refusal = order_pb2.Refusal(code="refund_refused", reason="refund_refused: ACQ.TRADE_NOT_EXIST")

    assert reason_text(refusal) == (
        "The payment gateway refused the refund (code ACQ.TRADE_NOT_EXIST). No money was refunded"
    )
