"""The inventory participant's actions, with a module for each.

Each handler runs inside the fence's local transaction, so duplicate calls of an operation take
effect once.
"""

from trypact import Participant
from trypact.fence import Fence

from trypact_shop.contracts.inventory import DEDUCT, RELEASE, RESERVE, RETURN, WRITE_OFF
from trypact_shop.participants.inventory.actions.deduct import Deduct
from trypact_shop.participants.inventory.actions.release import Release
from trypact_shop.participants.inventory.actions.reserve import Reserve
from trypact_shop.participants.inventory.actions.return_goods import Return
from trypact_shop.participants.inventory.actions.write_off import WriteOff
from trypact_shop.runtime.persistence.database import BATCH_DELAY_S
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "inventory"


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    inventory = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S, observer=failpoint())
    inventory.tcc(RESERVE, handler=Reserve)
    inventory.tcc(DEDUCT, handler=Deduct)
    inventory.tcc(RELEASE, handler=Release)
    inventory.tcc(RETURN, handler=Return)
    inventory.tcc(WRITE_OFF, handler=WriteOff)
    return inventory
