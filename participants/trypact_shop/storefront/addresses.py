"""The page of a buyer's addresses."""

from starlette.responses import Response
from starlette.routing import Route

from trypact_shop.contracts.order import ADDRESS_PARTS
from trypact_shop.storefront.site import Pages, Visit
from trypact_shop.v1 import member_pb2, order_pb2


class Addresses(Pages):
    """Shows the addresses of a buyer, and changes them."""

    def routes(self) -> list[Route]:
        """Return the routes."""
        return [self._site.page("/addresses", self._show, self._change)]

    async def _show(self, visit: Visit) -> Response:
        addresses = await self._services.addresses(visit.user.user_id)
        return await self._site.render(visit, "addresses.html", addresses=addresses)

    async def _change(self, visit: Visit) -> Response:
        """Save or delete an address."""
        if "delete" in visit.form:
            request = member_pb2.DeleteAddressRequest(
                user_id=visit.user.user_id, address_id=visit.number("address_id")
            )
            await self._services.member.DeleteAddress(request)
            return visit.redirect("/addresses", "The address is deleted.")
        await self._services.save_address(address_of(visit, visit.number("address_id")))
        return visit.redirect("/addresses", "The address is saved.")


def address_of(visit: Visit, address_id: int = 0) -> member_pb2.Address:
    """Return the address that a form has."""
    recipient = {name: visit.text(name) for name in ("name", "mobile", "address", *ADDRESS_PARTS)}
    return member_pb2.Address(
        address_id=address_id,
        user_id=visit.user.user_id,
        recipient=order_pb2.Recipient(**recipient),
        is_default="is_default" in visit.form,
    )
