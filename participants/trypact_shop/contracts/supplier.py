"""The action of the supplier participant."""

from trypact import Action

from trypact_shop.contracts.business import GoodsRequest

# For saga steps.
RECHARGE = Action("supplier.recharge", request=GoodsRequest)
