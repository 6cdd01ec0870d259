"""The address book of a buyer."""

import re
from collections.abc import Callable

import pytest
from trypact_shop.contracts.errors import Invalid, NotFound, PreconditionFailed
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.member import accounts, addresses
from trypact_shop.v1 import checkout_pb2, member_pb2, order_pb2

from tests.shop.storefront_user import PASSWORD, StorefrontUser
from tests.support.shop import harnesses
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

ADA = {"name": "Ada Chen", "mobile": "138 0000 0001", "address": "Harbour Road 12"}
OFFICE = ADA | {"address": "Kiln Street 3"}


def an_address(user_id: int, number: int = 1, **values: int) -> member_pb2.Address:
    recipient = order_pb2.Recipient(
        name="Ada", mobile="138 0000 0001", address=f"Harbour Road {number}"
    )
    return member_pb2.Address(user_id=user_id, recipient=recipient, **values)


def test_address_book_keeps_one_default_address(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    engine = harness_of(harnesses.MEMBER).engine
    ada, other = (accounts.register(engine, name, PASSWORD).user_id for name in ("ada", "other"))
    with engine.begin() as connection:

        def listed(user_id: int = ada) -> list[tuple[int, bool]]:
            found = addresses.of_user(connection, user_id)
            return [(each.address_id, each.is_default) for each in found]

        first, second, third = (addresses.save(connection, an_address(ada, n)) for n in (1, 2, 3))
        assert addresses.save(connection, an_address(ada, 2)) == second
        assert listed() == [(third, True), (second, False), (first, False)]
        for chosen in (second, first):
            changed = an_address(ada, chosen, address_id=chosen, is_default=True)
            assert addresses.save(connection, changed) == chosen
        assert listed() == [(first, True), (third, False), (second, False)]

        # Users have no access to the addresses of others.
        with pytest.raises(NotFound, match=f"user {other} has no address {first}"):
            addresses.save(connection, an_address(other, address_id=first))
        addresses.remove(connection, other, first)
        addresses.remove(connection, ada, second)
        assert (listed(), listed(other)) == ([(first, True), (third, False)], [])


def test_address_book_rejects_invalid_and_too_many_addresses(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    engine = harness_of(harnesses.MEMBER).engine
    user_id = accounts.register(engine, "ada", PASSWORD).user_id
    with engine.begin() as connection:
        with pytest.raises(Invalid, match=r"name must be 1 to .* characters long, got 0"):
            addresses.save(connection, member_pb2.Address(user_id=user_id))
        with pytest.raises(NotFound, match="there is no user"):
            addresses.save(connection, an_address(user_id + 1))
        for number in range(addresses.ADDRESSES_MAX):
            addresses.save(connection, an_address(user_id, number))
        with pytest.raises(PreconditionFailed, match="has 20 addresses; delete one first"):
            addresses.save(connection, an_address(user_id, addresses.ADDRESSES_MAX))


@pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)
def test_order_keeps_the_recipient_of_the_chosen_address(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout")
    user.post("/checkout", token=user.hidden("token"), **(ADA | {"mobile": ""}))
    assert user.problem() == "Enter the phone number."
    assert 'value="Harbour Road 12"' in user.page
    user.post("/checkout", token=user.hidden("token"), buyer_comment="Ring twice", **ADA)
    order = user.path
    assert "To Ada Chen, 138 0000 0001, Harbour Road 12" in user.page
    assert "Your note: Ring twice" in user.page

    wait_for("the cart is empty", lambda: "cart is empty" in user.open("/cart"), TIMEOUT)
    user.post("/addresses", address_id="0", **OFFICE)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    office, home = re.findall(r'name="address_id" value="([1-9]\d*)"', user.open("/checkout"))
    user.post("/checkout", token=user.hidden("token"), address_id=home)
    assert "To Ada Chen, 138 0000 0001, Harbour Road 12" in user.page
    user.post("/addresses", address_id=home, **(ADA | {"address": "Harbour Road 13"}))
    assert "The address is saved." in user.page
    assert "Harbour Road 13" in user.page
    assert "Harbour Road 12" in user.open(order)
    user.post("/addresses", address_id=office, delete="yes")
    assert "Kiln Street 3" not in user.page


@pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)
def test_repeated_submission_has_the_recipient_of_the_first_one(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user_id = user.user_id(cluster)
    address = an_address(user_id)
    request = member_pb2.SaveAddressRequest(address=address)
    address.address_id = cluster.member.SaveAddress(request, timeout=TIMEOUT).address_id
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout")
    submission = checkout_pb2.SubmitRequest(
        buyer_user_id=user_id, token=user.hidden("token"), address_id=address.address_id
    )
    first = cluster.checkout.Submit(submission, timeout=TIMEOUT).order
    address.recipient.address = "elsewhere"
    request = member_pb2.SaveAddressRequest(address=address)
    cluster.member.SaveAddress(request, timeout=TIMEOUT)

    repeated = cluster.checkout.Submit(submission, timeout=TIMEOUT).order

    assert repeated == first
    assert repeated.recipient.address == "Harbour Road 1"


def test_order_keeps_the_parts_of_its_address(user: StorefrontUser, goods: Buyer) -> None:
    parts = {
        "province": "浙江",
        "city": "杭州",
        "district": "西湖",
        "town": "转塘",
        "postcode": "310024",
    }
    user.register()
    user.post("/", sku_id=str(goods.sku_id))
    user.open("/checkout")

    page = user.post("/checkout", token=user.hidden("token"), **RECIPIENT, **parts)

    assert "Kiln Lane 3, 转塘, 西湖, 杭州, 浙江, 310024" in page
    query = order_pb2.GetOrderRequest(order_id=int(user.path.rpartition("/")[2]))
    order = goods.cluster.order.GetOrder(query, timeout=TIMEOUT).order
    assert order.recipient == order_pb2.Recipient(**RECIPIENT, **parts)
    assert 'name="town" value="转塘"' in user.open("/addresses")
