"""Default addresses of the participants, and the environment variables of the shop."""

import os

from trypact.contrib.services import hide_secrets

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Invalid

ENDPOINTS = {
    "order": "127.0.0.1:7010",
    "inventory": "127.0.0.1:7011",
    "coupon": "127.0.0.1:7012",
    "balance": "127.0.0.1:7013",
    "member": "127.0.0.1:7014",
    "notification": "127.0.0.1:7015",
    "payment": "127.0.0.1:7016",
    "checkout": "127.0.0.1:7017",
    "dispatch": "127.0.0.1:7018",
    "warehouse": "127.0.0.1:7019",
    "supplier": "127.0.0.1:7020",
}
# The HTTP endpoints of the payment participant.
PAYMENT_HTTP = "127.0.0.1:7072"
PAYMENT_HTTP_VARIABLE = "TRYPACT_SHOP_PAYMENT_HTTP"
# The public URL of its callbacks.
NOTIFY_VARIABLE = "TRYPACT_SHOP_NOTIFY_URL"
# The web pages.
STOREFRONT = "127.0.0.1:7070"
STOREFRONT_VARIABLE = "TRYPACT_SHOP_STOREFRONT"
# The host names of the web pages, the payment participant and the sandbox, separated by commas.
HOSTS_VARIABLE = "TRYPACT_SHOP_HOSTS"
# Set if a proxy serves the web pages by HTTPS.
HTTPS_VARIABLE = "TRYPACT_SHOP_HTTPS"
# The public URL of the coordinator's console, for links to transactions.
CONSOLE_VARIABLE = "TRYPACT_SHOP_CONSOLE"
# The console that `trypact dev` starts.
CONSOLE = "127.0.0.1:7090"
# The sandbox of the payment gateways, and its APIs.
GATEWAY = "127.0.0.1:7071"
GATEWAY_LISTEN_VARIABLE = "TRYPACT_SHOP_GATEWAY_LISTEN"
GATEWAY_URL = f"http://{GATEWAY}/gateway.do"
GATEWAY_VARIABLE = "TRYPACT_SHOP_GATEWAY"
WECHAT_URL = f"http://{GATEWAY}"
WECHAT_VARIABLE = "TRYPACT_SHOP_WECHAT"
# The APIs for text messages and for parcel numbers. The sandbox serves both.
SMS_VARIABLE = "TRYPACT_SHOP_SMS"
EXPRESS_VARIABLE = "TRYPACT_SHOP_EXPRESS"
# The folder with the keys of the gateways and the shop.
KEYS = "shop-data/keys"
KEYS_VARIABLE = "TRYPACT_SHOP_KEYS"
# The URL of the database of a participant that has a process of its own.
DATABASE_VARIABLE = "TRYPACT_SHOP_DATABASE"
COORDINATOR = "127.0.0.1:7000"
COORDINATOR_VARIABLE = "TRYPACT_SERVER"
# The time in seconds after which an unpaid order is cancelled.
PAY_WITHIN_VARIABLE = "TRYPACT_SHOP_PAY_WITHIN"
# The time in seconds after which a shipped order counts as received.
RECEIVED_AFTER_VARIABLE = "TRYPACT_SHOP_RECEIVED_AFTER"
# The time in seconds after which a received order is settled.
RETURN_WITHIN_VARIABLE = "TRYPACT_SHOP_RETURN_WITHIN"
# The time in seconds after which a return continues without an answer.
ANSWER_WITHIN_VARIABLE = "TRYPACT_SHOP_ANSWER_WITHIN"
# The time in seconds after which the stock of an unpaid order is compared with its order.
CHECK_STOCK_AFTER_VARIABLE = "TRYPACT_SHOP_CHECK_STOCK_AFTER"
# The time in seconds between queries of the gateway for lost callbacks.
QUERY_INTERVAL_VARIABLE = "TRYPACT_SHOP_QUERY_INTERVAL"
# The time in seconds after which parcels are packed without an operator.
SHIP_AFTER_VARIABLE = "TRYPACT_SHOP_SHIP_AFTER"
# The URL of the message broker for events; empty for the log.
EVENTS_VARIABLE = "TRYPACT_SHOP_EVENTS"
# The Redis server with the counter of order numbers: by default the one of `checkout`.
REDIS = "embedded:shop-data/checkout"
REDIS_VARIABLE = "TRYPACT_SHOP_REDIS"


def environment_variable(participant: str) -> str:
    """Return the environment variable with a participant's address."""
    return f"TRYPACT_SHOP_{participant.upper()}"


def database_variable(participant: str) -> str:
    """Return the variable with the database of a participant."""
    return f"{DATABASE_VARIABLE}_{participant.upper()}"


def endpoint_of(participant: str) -> str:
    """Return a participant's address. Raises Invalid."""
    return public_address(environment_variable(participant), ENDPOINTS[participant])


def public_address(variable: str, default: str) -> str:
    """Return an address or a URL from the environment that pages and logs show. Raises Invalid."""
    return without_secret(variable, os.environ.get(variable) or default)


def without_secret(name: str, address: str) -> str:
    """Return an address or a URL. Raises Invalid if it has a password or a token."""
    if hide_secrets(address) != address:
        raise Invalid(
            name,
            "must not contain a password or a token, because pages and logs show it, "
            f"got {hide_secrets(address)!r}",
        )
    return address


def seconds_of(variable: str, default_s: float) -> int:
    """Return a time in seconds from the environment, at most a year. Raises Invalid."""
    text = os.environ.get(variable) or str(int(default_s))
    value = int(text) if text.isascii() and text.isdigit() else text
    checks.whole(variable, value, 1, 31_536_000)
    return int(value)
