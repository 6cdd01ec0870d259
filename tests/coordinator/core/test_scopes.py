"""The rules of scopes, and the secrets of calls."""

import pytest
from trypact._shared.protocol.call_secrets import derive_secret, is_secret_of_call
from trypact._shared.protocol.limits import SCOPES_MAX
from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded, NotAllowed
from trypact_coordinator.core.scopes import Rights, check_scopes
from trypact_coordinator.core.transaction import BranchSpec, Kind


@pytest.mark.parametrize(
    ("pattern", "name", "matches"),
    [
        ("bank.pay", "bank.pay", True),
        ("bank.pay", "bank.pay_out", False),
        ("bank.*", "bank.pay_out", True),
        ("bank.*", "bank.paid.late", True),
        ("bank.*", "bank", False),
        ("bank.*", "bank2.pay", False),
        ("bank", "bank.pay", False),
    ],
)
def test_pattern_matches_whole_words(pattern: str, name: str, matches: bool) -> None:
    initiator, subscriber = (Rights("a", [f"{k}:{pattern}"]) for k in ("initiator", "subscriber"))

    assert initiator.may_name(name) is subscriber.may_subscribe(name) is matches
    assert not initiator.may_subscribe(name)
    assert not subscriber.may_name(name)


def test_longest_reserved_prefix_decides() -> None:
    shop, reserved = Rights("shop", ["xid:order-"]), ("order-", "order-refund-")

    shop.require_xid("order-1", reserved)
    shop.require_xid("mail-1", reserved)
    with pytest.raises(NotAllowed, match="lacks the scope xid:order-refund-;"):
        shop.require_xid("order-refund-1", reserved)


@pytest.mark.parametrize(
    "path", ["", "/quit", "/quit/trypact", "/trypact/../quit", "//trypact", "/quit;://a/trypact"]
)
def test_only_an_administrator_chooses_the_path_of_a_url(path: str) -> None:
    participant = Rights("sms", ["participant:sms"])
    participant.require_url("https://sms.internal/trypact")
    participant.require_url("http://[::1]:8080/trypact/")
    Rights("ada", ["admin"]).require_url(f"https://trypact{path}")

    with pytest.raises(NotAllowed, match="only a URL with the path /trypact"):
        participant.require_url(f"https://trypact{path}")


def test_denial_has_no_command_that_the_caller_has_chosen() -> None:
    with pytest.raises(InvalidArgument):
        Rights("a", ["viewer"]).require_branches([BranchSpec("b", Kind.TCC, "a.b --add-scope x")])
    with pytest.raises(NotAllowed, match=r"update 'a;b' --add-scope admin"):
        Rights("a;b", ["viewer"]).require("admin")


def test_token_has_a_limited_number_of_scopes() -> None:
    scopes = [f"initiator:a.b{number}" for number in range(SCOPES_MAX + 1)]

    check_scopes(scopes[1:])
    with pytest.raises(LimitExceeded):
        check_scopes(scopes)


def test_secret_of_a_call_is_valid_for_it_and_its_nested_calls() -> None:
    secret = derive_secret("key", "sell")

    # printf sell | openssl dgst -sha256 -hmac key
    assert secret == "81017662a8ffa836db93e87e95b5d659"
    calls = ("sell", "sell/fee", "sell-2", "pay", "pay/sell", "")
    assert [call for call in calls if is_secret_of_call(secret, "key", call)] == [
        "sell",
        "sell/fee",
    ]
    assert derive_secret(secret, "fee") == derive_secret("key", "sell/fee")
    assert not is_secret_of_call(derive_secret(secret, "fee"), "key", "sell")
    assert not is_secret_of_call("", "", "sell")
