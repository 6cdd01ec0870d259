"""Lets an operator decide in place of a pivot whose local handler keeps failing."""

import json

import trypact
from trypact import saga, tcc

from tests.sdk.languages.abilities.participant_scenarios import (
    CANCELLED,
    CONFIRMED,
    WORK,
    closed,
    run,
    work,
)
from tests.sdk.languages.abilities.participants import Participants, new_xid
from tests.support import cli
from tests.support.waiting import until


async def check_both_decisions(library: Participants, client: trypact.Client) -> None:
    """Require that each decision settles the reservation, and closes the row without an effect."""
    # A call on a connection that an earlier scenario has broken would delay the decision.
    await run(client, saga(WORK, work()))
    assert await _decide(library, client, "confirm", "work", "refund") == (CONFIRMED, "TRIED")
    assert await _decide(library, client, "cancel") == (CANCELLED, "CANCELLED")


async def _decide(
    library: Participants, client: trypact.Client, command: str, *ids: str
) -> tuple[list[str], str]:
    """Return the effects of the transaction, and the status of the pivot's row."""
    xid, server = new_xid(), library.fronts.grpc

    async def has_failed() -> bool:
        return "What failed" in (await cli.run("tx", "explain", xid, server=server)).out

    pivot = saga(WORK, work(cents=7, then="raise"), id="refund", after=["work"], pivot=True)
    await client.execute("return", [tcc(WORK, work()), pivot], xid=xid, wait_until="begun")
    await until(has_failed, period_s=0.1)

    decided = await cli.run("tx", command, xid, *ids, "--for-pivot", "--reason", "r", server=server)

    assert decided.code == 0, vars(decided)
    row = f"FROM trypact_fence WHERE xid = '{xid}' AND branch_id = 'refund'"
    ((status, details),) = library.query(f"SELECT status, details {row}")
    assert json.loads(details) == {"skipped_from": "MISSING"}
    return library.effects(await closed(client, xid)), status
