"""Tokens that several coordinators of one journal change."""

import pytest
from trypact_coordinator.core.errors import UnknownToken
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.tokens import Tokens


async def two_coordinators() -> tuple[Tokens, Tokens]:
    store = MemoryStore()
    tokens = []
    for name in ("a", "b"):
        journal = MemoryJournal(store)
        term = await journal.open(name, f"{name}:7000")
        clock = JournalClock()
        clock.observe(term.database_time)
        tokens.append(Tokens(journal.objects, clock))
        await tokens[-1].load()
    return tokens[0], tokens[1]


async def test_revoked_token_does_not_become_valid_by_its_use_at_another_coordinator() -> None:
    a, b = await two_coordinators()
    _, secret = await a.create("shop", ["initiator"], "test")
    await b.load()
    await a.revoke("shop")

    # This coordinator has not loaded the change yet, and saves the time of the use.
    assert b.authenticate(secret) is not None
    await b.close()
    await b.load()

    assert b.authenticate(secret) is None
    await a.load()
    assert a.authenticate(secret) is None


async def test_token_is_changed_by_a_coordinator_that_has_not_loaded_it() -> None:
    a, b = await two_coordinators()
    _, secret = await a.create("shop", ["initiator"], "test")

    await b.rotate("shop", 0, "test")
    await a.revoke("shop")

    assert b.authenticate(secret) is None
    with pytest.raises(UnknownToken):
        await b.revoke("shop")
