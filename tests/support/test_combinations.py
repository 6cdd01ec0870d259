"""The rule of tests/combinations.py."""

from dataclasses import replace

import pytest

from tests.combinations import DRIVERS, LARGE_CLUSTERS, Case, not_selected

pytestmark = pytest.mark.long

ALL_DRIVERS = sorted(set().union(*DRIVERS.values()))
SQL_SERVERS = DRIVERS["postgres"] | DRIVERS["mysql"] | DRIVERS["mariadb"]


def cases_of(test: str, drivers: list[str], mode: str = "alone", *, is_slow=False) -> list[Case]:
    return [Case(f"{test}[{driver}, {mode}]", (driver, mode), is_slow) for driver in drivers]


def selected_drivers(cases: list[Case]) -> set[str]:
    others = not_selected(cases)
    return {case.values[0] for case in cases if case.id not in others}


def test_rule_selects_one_driver_of_each_database() -> None:
    drivers = selected_drivers(cases_of("test_try", ALL_DRIVERS))

    for server in ("sqlite", "redis", "mongodb"):
        assert len(drivers & DRIVERS[server]) == 1
    assert len(drivers & SQL_SERVERS) == 1


def test_rule_selects_one_sql_database_when_the_test_is_slow() -> None:
    drivers = selected_drivers(cases_of("test_crash", ALL_DRIVERS, is_slow=True))

    assert len(drivers) == 3
    assert len(drivers - DRIVERS["redis"] - DRIVERS["mongodb"]) == 1


def test_rule_selects_the_shop_on_servers_for_each_test() -> None:
    shops = ["sqlite", "servers", "mysql", "swapped"]

    for number in range(20):
        assert selected_drivers(cases_of(f"test_{number}", shops, is_slow=True)) == {"servers"}


def test_rule_selects_postgres_for_each_test_that_shares_processes() -> None:
    for number in range(20):
        cases = cases_of(f"test_{number}", ["mysql", "postgres", "mariadb"], is_slow=True)
        sharing = [replace(case, shares_processes=True) for case in cases]

        assert selected_drivers(sharing) == {"postgres"}


def test_rule_keeps_cases_that_differ_in_more_than_their_driver() -> None:
    cases = [
        *cases_of("test_try", ["asyncpg"]),
        *cases_of("test_try", ["psycopg"], "in a batch"),
        *cases_of("test_cancel", ["psycopg"]),
        *cases_of("test_publish", ["kafka", "rabbitmq"]),
        Case("test_plain", (), is_slow=False),
    ]

    assert not not_selected(cases)


def test_rule_selects_one_case_of_a_marked_test_on_each_database() -> None:
    modes = ("alone", "in a batch")
    cases = [
        *(case for mode in modes for case in cases_of("test_try", ["psycopg", "redis"], mode)),
        *cases_of("test_publish", ["kafka", "rabbitmq"]),
    ]

    others = not_selected(replace(case, needs_one_case=True) for case in cases)

    selected = sorted(case.values[0] for case in cases if case.id not in others)
    assert selected in (["kafka", "psycopg", "redis"], ["psycopg", "rabbitmq", "redis"])


def test_rule_spreads_tests_over_all_drivers_except_large_clusters() -> None:
    cases = [case for number in range(100) for case in cases_of(f"test_{number}", ALL_DRIVERS)]

    assert selected_drivers(cases) == set(ALL_DRIVERS) - LARGE_CLUSTERS


def test_selection_does_not_depend_on_other_tests_or_on_their_order() -> None:
    old, new = cases_of("test_old", ALL_DRIVERS), cases_of("test_new", ALL_DRIVERS)

    assert not_selected([*new, *reversed(old)]) == not_selected(old) | not_selected(new)
