"""Each guide's lock that ends before the commit fails conformance, and its repairs hold.

The entities of an ORM need no lock at all.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from trypact._shared.protocol.signatures import key_of
from trypact_coordinator.testing.conformance.http_target import HttpTarget

from tests.sdk.languages.recipes import start_recipes
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.locks import ACCOUNT, Wallet

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

# The variants of the second repair, whose handlers must not wait for their own lock.
VARIANTS = {
    "go": ["late-unlock-repeated"],
    "java": ["late-unlock-twice", "late-unlock-jdbc", "late-unlock-repeated"],
    "typescript": [],
}


@asynccontextmanager
async def wallet_at(service: Service, route: str) -> AsyncIterator[Wallet]:
    target = HttpTarget(f"{service.url}/{route}", key_of(service.secret))
    try:
        with connect(service.database_url) as query:
            yield Wallet(target, query)
    finally:
        await target.close()


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("library", "server"),
    [
        pytest.param("go", "postgres", marks=pytest.mark.go),
        pytest.param("typescript", "postgres", marks=[pytest.mark.node, pytest.mark.soak]),
        # At REPEATABLE READ, a snapshot that the fence began would be older than the lock.
        pytest.param("java", "mariadb", marks=pytest.mark.maven),
        pytest.param("java", "mysql", marks=pytest.mark.maven),
    ],
)
async def test_early_unlock_fails_conformance_and_both_repairs_book_every_debit(
    library: str, server: str, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    execute(url, ACCOUNT)
    with start_recipes(library, server, url) as service:
        for route in ("row-lock", "late-unlock", *VARIANTS[library]):
            async with wallet_at(service, route) as repaired:
                await repaired.check_books_every_debit()
        async with wallet_at(service, "late-unlock") as repaired:
            await repaired.check_passes_conformance()
        async with wallet_at(service, "early-unlock") as mistaken:
            await mistaken.check_fails_conformance()


@pytest.mark.one_case
@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
@pytest.mark.parametrize(
    ("library", "route"),
    [
        pytest.param("python", "entity", id="SQLAlchemy"),
        pytest.param("python", "model", id="Django"),
        pytest.param("java", "entity", id="Hibernate", marks=pytest.mark.maven),
    ],
)
async def test_handler_that_loads_changes_and_saves_an_entity_books_every_debit(
    library: str, route: str, server: str, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    execute(url, ACCOUNT)
    with start_recipes(library, server, url) as service:
        async with wallet_at(service, route) as wallet:
            await wallet.check_books_every_debit()
