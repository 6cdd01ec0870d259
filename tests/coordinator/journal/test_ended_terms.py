"""The journal keeps the ids and the last heartbeats of a limited number of ended terms."""

import pytest
from trypact_coordinator.journal.clustered import writer

from tests.coordinator.journal.cases import SERVERS

pytestmark = pytest.mark.parametrize("opener", SERVERS, indirect=True)


async def test_old_term_is_forgotten_unless_it_has_a_lease(open_another, monkeypatch) -> None:
    monkeypatch.setattr(writer, "_TERMS_KEPT", 2)
    steady = open_another()
    await steady.open("steady", term_id="steady")
    await steady.cluster.renew()
    starts = ["first", "second", "third", "fourth"]
    for term_id in starts:
        restarting = open_another()
        await restarting.open("restarting", term_id=term_id)
        await restarting.cluster.renew()
        await restarting.close()

    known = [each for each in ["steady", *starts] if await steady.cluster.last_heartbeat(each)]

    assert known == ["steady", "second", "third", "fourth"]
