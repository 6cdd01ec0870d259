"""The limit of failed sign-ins."""

import pytest
from trypact_shop.storefront.limits import FAILED_SIGN_INS_MAX, PERIOD_S, SignInLimit

pytestmark = pytest.mark.long


def test_sign_in_limit_counts_only_failed_attempts_of_the_last_minute() -> None:
    now = 0.0
    limit = SignInLimit(lambda: now)
    for _ in range(FAILED_SIGN_INS_MAX * 2):
        assert limit.begin("a") == 0
        limit.succeed("a")
    for _ in range(FAILED_SIGN_INS_MAX):
        assert limit.begin("a") == 0
        now += 1
    assert limit.begin("a") == PERIOD_S - FAILED_SIGN_INS_MAX
    assert limit.begin("b") == 0

    now = PERIOD_S

    assert limit.begin("a") == 0
    assert limit.begin("a") == 1
