"""The inventory's participant, whose only action is a counter."""

from actions import RESERVE
from trypact import Participant, counter
from trypact.fence import DjangoFence

inventory = Participant("inventory", fence=DjangoFence())
take = counter.take(
    "inventory_stock",
    key="sku",
    free="free",
    reserved="held",
    amount="pieces",
    each="lines",
    refuse="out_of_stock",
)
inventory.tcc(RESERVE, handler=take)
