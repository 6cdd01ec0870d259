"""Accounts of the member participant."""

from collections.abc import Callable

import pytest
from trypact_shop.contracts.errors import SignInFailed
from trypact_shop.participants.member import accounts
from trypact_shop.runtime.calls.callers import Role

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

PASSWORD = "long enough"


def test_registration_assigns_a_free_id_after_accounts_with_chosen_ids(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    engine = harness_of(harnesses.MEMBER).engine
    first = accounts.register(engine, "first", PASSWORD).user_id
    for user_id in (first + 1, first + 2):
        assert accounts.register(engine, f"user {user_id}", PASSWORD, user_id).user_id == user_id

    assert accounts.register(engine, "last", PASSWORD).user_id == first + 3


def test_account_keeps_its_role_when_it_is_registered_again(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    engine = harness_of(harnesses.MEMBER).engine
    seller = accounts.register(engine, "seller", PASSWORD, role=Role.SELLER, shop_ids=[11])
    buyer = accounts.register(engine, "buyer", PASSWORD)

    assert accounts.register(engine, "seller", PASSWORD) == seller
    assert accounts.sign_in(engine, "seller", PASSWORD) == seller
    assert (seller.role, seller.shop_ids) == (Role.SELLER, (11,))
    assert buyer.role == Role.BUYER
    assert accounts.register(engine, "buyer", PASSWORD, 0, Role.SELLER, [11]) == buyer


def test_sign_in_fails_for_a_malformed_name(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    with pytest.raises(SignInFailed):
        accounts.sign_in(harness_of(harnesses.MEMBER).engine, "a\0", PASSWORD)
