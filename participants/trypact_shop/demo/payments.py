"""Payments of the demo at the sandbox of the payment gateway."""

from trypact_shop.demo.clients import ShopClients
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.payment.gateways import read_bill
from trypact_shop.sandbox import buyer
from trypact_shop.v1 import payment_pb2

# A movement of money: the trade, the number of its refund, and the amount in cents.
Movement = tuple[str, str, int]


def open_page(cluster: ShopCluster, order_id: int) -> str:
    """Open a payment for an order; return the address of the gateway's page."""
    return cluster.payment.OpenPayment(payment_pb2.OpenPaymentRequest(order_id=order_id)).url


def pay(
    cluster: ShopCluster, order_id: int, url: str, status: payment_pb2.PaymentStatus.ValueType
) -> payment_pb2.Payment:
    """Pay at the gateway, and wait until the payment has a status. Raises DemoFailed."""
    buyer.pay(url)
    return wait_for_status(cluster, order_id, status)


def wait_for_status(
    cluster: ShopCluster, order_id: int, status: payment_pb2.PaymentStatus.ValueType
) -> payment_pb2.Payment:
    """Wait until the last payment of an order has a status. Raises DemoFailed."""
    query = payment_pb2.ListPaymentsRequest(order_id=order_id)

    def found() -> payment_pb2.Payment | None:
        payment = cluster.payment.ListPayments(query).payments[-1]
        return payment if payment.status == status else None

    name = payment_pb2.PaymentStatus.Name(status)
    return wait_for(f"the payment of order {order_id} is {name}", found)


def flows(cluster: ShopClients) -> list[Movement]:
    """Return the movements that the payment participant has recorded, sorted."""
    rows = cluster.payment.ListFlows(payment_pb2.ListFlowsRequest()).flows
    return sorted((row.out_trade_no, row.out_request_no, row.amount_cents) for row in rows)


def bill(cluster: ShopClients) -> list[Movement]:
    """Return the movements of the gateway's bill, sorted."""
    rows = read_bill(cluster.gateway_bill())
    return sorted((row.out_trade_no, row.out_request_no, row.amount_cents) for row in rows)
