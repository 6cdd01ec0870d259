"""The counting participant, with an action and a topic that are named after its release.

`python -m tests.system.crash.released_participant FILE COORDINATORS LISTEN RELEASE-NUMBER` runs it.
"""

import logging
import sys
from pathlib import Path

import trypact
from sqlalchemy import Connection

from tests.support.counting_participant import Account, Move, participant_of


def main(database: str, coordinators: str, listen: str, instance: str) -> None:
    """Serve until the process is stopped."""
    logging.basicConfig(level=logging.INFO)
    account, release = Account(Path(database)), instance.partition("-")[0]
    served = participant_of(account)

    @served.tcc(release, request=Move)
    class Action:
        def try_(self, call: trypact.Call[Move], connection: Connection) -> None:
            account.move(call, connection)

        confirm = cancel = try_

    @served.subscribe(release, verb=f"on_{release}", request=Move)
    def receive(call: trypact.Call[Move], connection: Connection) -> None:
        account.move(call, connection)

    served.run(listen, coordinator=coordinators, instance=instance)


if __name__ == "__main__":
    main(*sys.argv[1:])
