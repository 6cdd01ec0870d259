"""The scenarios of `library.read`, which participants.py describes."""

import asyncio
import json

import pytest
import trypact
from trypact import message, saga, tcc
from trypact._shared.protocol.limits import PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX, SHARED_RESULTS_MAX

from tests.sdk.languages.abilities.participant_scenarios import (
    BOOKING,
    FIELDS,
    ID,
    READ,
    TOOLS,
    check_received,
    closed,
    echo,
    run,
    stuck_causes,
)
from tests.sdk.languages.abilities.participants import Participants
from tests.support import cli
from tests.support.waiting import until

# The SQL routines search a body for the first two names.
STEPS = ["payload", "metadata", "__proto__", *map(str, range(SHARED_RESULTS_MAX - 3))]


async def check_each_operation(library: Participants, client: trypact.Client) -> None:
    """Require that each operation reads an earlier result, and fails without a valid one."""
    with pytest.raises(trypact.TransactionCancelled, match="empty"):
        await run(
            client,
            echo("flight"),
            saga(READ, ["flight"], after=["flight"]),
            saga("python.echo", id="car", after=["read"], share_result=True),
            message(READ, ["flight", "car"], id="mail", on="cancel", after=["flight", "car"]),
            xid="trip",
        )
    check_received(library, "trip", ["flight"], "try", "cancel", "deliver")

    async def fails(xid: str, step: trypact.Branch) -> None:
        with pytest.raises(trypact.TransactionFailed):
            await run(client, step, saga(READ, ["car"], after=["car"]), xid=xid)
        check_received(library, xid, [])

    await asyncio.gather(
        fails("private", echo("car", is_shared=False)),
        fails("no-number", echo("car", BOOKING.replace('"id"', '"other"'))),
        fails("fraction", echo("car", BOOKING.replace(ID, "5.9"))),
    )
    options = {"Go": "ShareResult", "Java": "shareResult", "TypeScript": "shareResult"}
    option = options.get(library.column, "share_result")
    await until(lambda: f"that branch needs {option}" in library.service.process.output)

    if library.column in TOOLS:
        await run(client, message("library.initiate", BOOKING.encode()))
        for xid in ("one-shot", "interactive"):
            check_received(library, xid, ["echo"], "try")


async def check_largest_call(library: Participants, client: trypact.Client) -> None:
    """Require that a Try and a Confirm read the largest payload and results of earlier steps."""
    # It is too deep for MariaDB's JSON, and has twice its size in a call.
    start = f'{{{FIELDS},"payload":{"[" * 60}{"]" * 60},"metadata":"'
    result = start + '\\"' * ((RESULT_BYTES_MAX - len(start) - 2) // 2) + '"}'
    payload = json.dumps(STEPS).encode().ljust(PAYLOAD_BYTES_MAX)

    steps = [echo(step, result) for step in STEPS]
    xid = await run(client, *steps, tcc(READ, payload, after=STEPS))

    check_received(library, xid, STEPS, "try", "confirm")


async def check_followers(library: Participants, client: trypact.Client) -> None:
    """Require that a Confirm reads the later results that fit, and fails only for another one."""
    start = f'{{{FIELDS},"padding":"'
    large = start + '\\"' * ((RESULT_BYTES_MAX - len(start) - 2) // 2) + '"}'
    seats = [f"seat-{number}" for number in range(SHARED_RESULTS_MAX + 2)]
    results = {**dict.fromkeys(seats, large), "pay": BOOKING}

    def order(*read: str) -> list[trypact.Branch]:
        payload = json.dumps(read).encode().ljust(PAYLOAD_BYTES_MAX)
        followers = [echo(step, result, after=["order"]) for step, result in results.items()]
        return [tcc(READ, payload, id="order"), *followers]

    fitting = [*seats[:SHARED_RESULTS_MAX], "pay"]
    check_received(library, await run(client, *order(*fitting)), fitting, "confirm")
    await run(client, *order())

    stuck = await client.execute("order", order(seats[-1]), wait_until="decided")
    await until(lambda: "was omitted from this call" in library.service.process.output)
    await stuck_causes(library, 1)
    check_received(library, stuck.xid, [])
    skip = ("tx", "skip-branch", stuck.xid, "order", "--reason", "the scenario has ended")
    skipped = await cli.run(*skip, server=library.fronts.grpc)
    assert skipped.code == 0, skipped
    await closed(client, stuck.xid)
