"""The pages of the platform: returns, payments, settlements and services."""

from functools import partial
from typing import Any

from starlette.responses import Response
from starlette.routing import Route

from trypact_shop.storefront.control import ACTIONS, SERVICES, Control
from trypact_shop.storefront.returns import Returns
from trypact_shop.storefront.services import LISTED_MAX, Rejected
from trypact_shop.storefront.site import Pages, Visit, redirect
from trypact_shop.v1 import payment_pb2

_SERVICES = "/platform/services"


class Platform(Pages):
    """Reviews returns, decides appeals, and shows the money of all shops."""

    def routes(self) -> list[Route]:
        """Return the routes."""
        routes = [
            redirect("/platform", "/platform/returns"),
            *Returns(self._site, "/platform/returns").routes(),
            self._site.page("/platform/payments", self._show_payments, self._compare),
            self._site.page("/platform/settlements", self._show_settlements),
        ]
        if self._site.control is not None:
            change = partial(_change_service, self._site.control)
            routes.append(self._site.page(_SERVICES, self._show_services, change))
        return routes

    async def _show_services(self, visit: Visit) -> Response:
        return await self._site.render(visit, "platform_services.html")

    async def _compare(self, visit: Visit) -> Response:
        """Compare the recorded movements with the gateways' bills."""
        compared = await self._services.payment.Reconcile(payment_pb2.ReconcileRequest())
        return await self._show_payments(visit, differences=compared.differences)

    async def _show_payments(self, visit: Visit, **context: Any) -> Response:
        """List the recorded movements of money at the gateways."""
        movements = await self._services.movements()
        return await self._site.render(
            visit, "platform_payments.html", movements=movements, **context
        )

    async def _show_settlements(self, visit: Visit) -> Response:
        """List how the money of each settled order is divided, newest first."""
        request = payment_pb2.ListSettlementsRequest(newest=LISTED_MAX)
        settlements = (await self._services.payment.ListSettlements(request)).settlements[::-1]
        return await self._site.render(visit, "platform_settlements.html", settlements=settlements)


async def _change_service(control: Control, visit: Visit) -> Response:
    """Stop or start a service."""
    action, service = visit.text("action"), visit.text("service")
    if action not in ACTIONS or service not in SERVICES:
        raise Rejected("The form is not valid. Load the page again.")
    await control.change(action, service)
    done = "stopped" if action == "stop" else "started"
    return visit.redirect(_SERVICES, f"You have {done} the {service} service.", is_toast=True)
