"""The lifetime and the limits of the storefront's sign-ins."""

import pytest
from trypact_shop.storefront import sign_ins as module
from trypact_shop.storefront.limits import SIGN_IN_LIFETIME_S, SIGN_INS_OF_USER_MAX
from trypact_shop.storefront.sign_ins import SignIns, User

pytestmark = pytest.mark.long


def test_sign_in_ends_after_its_lifetime() -> None:
    times = iter([0, SIGN_IN_LIFETIME_S - 1, SIGN_IN_LIFETIME_S])
    sign_ins = SignIns(lambda: next(times))
    key = sign_ins.start(User(1))
    assert [sign_ins.user_of(key).user_id for _ in range(2)] == [1, 0]


def test_sign_ins_of_one_user_end_only_its_own_oldest() -> None:
    sign_ins = SignIns()
    keys = [sign_ins.start(User(each)) for each in (2, *[1] * (SIGN_INS_OF_USER_MAX + 1))]
    assert [sign_ins.user_of(key).user_id for key in keys] == [2, 0, *[1] * SIGN_INS_OF_USER_MAX]


def test_oldest_sign_in_ends_above_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SIGN_INS_MAX", 2)
    sign_ins = SignIns()
    keys = [sign_ins.start(User(each)) for each in (1, 2, 3)]
    assert [sign_ins.user_of(key).user_id for key in keys] == [0, 2, 3]
