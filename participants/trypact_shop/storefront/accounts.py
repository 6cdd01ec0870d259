"""The page that signs users in and out."""

from functools import partial

from starlette.responses import Response
from starlette.routing import Route

from trypact_shop import seed
from trypact_shop.storefront.filters import status
from trypact_shop.storefront.limits import SignInLimit
from trypact_shop.storefront.services import Rejected
from trypact_shop.storefront.sign_ins import AREAS, SHOP, User, area_of
from trypact_shop.storefront.site import Site, Visit, local_path, number
from trypact_shop.v1 import member_pb2

# The accounts of the sample data: buyers by their id, sellers by their shop.
SAMPLES = {
    "buyers": {buyer.user_id: buyer.name for buyer in seed.buyers(seed.ACCOUNTS)},
    "sellers": {shop.shop_id: shop.seller for shop in seed.SHOPS},
    "platform": seed.PLATFORM,
    "password": seed.PASSWORD,
}


class Accounts:
    """Signs users in and out, and creates accounts."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._limit = SignInLimit()

    def routes(self) -> list[Route]:
        """Return the routes."""
        page = partial(self._site.page, show=self._show, is_public=True, changes_account=True)
        return [
            page("/sign-in", act=self._sign_in),
            *(
                page(f"{area.prefix}/sign-out", act=self._sign_out, accepts_expired=True)
                for area in AREAS.values()
            ),
        ]

    async def _show(self, visit: Visit) -> Response:
        path = local_path(visit.text("next") or visit.request.query_params.get("next", "/"))
        return await self._site.render(visit, "sign_in.html", next=path, next_area=area_of(path))

    async def _sign_in(self, visit: Visit) -> Response:
        """Sign in to the area of the account's role, and to the shop if the next page is there."""
        user = await self._authenticate(visit)
        path, own = local_path(visit.text("next")), AREAS[user.role]
        if path == SHOP.home or area_of(path) not in (own, SHOP):
            path = own.home
        if area_of(path) is SHOP:
            await self._add_chosen(visit, user)
        response = visit.redirect(path)
        for area in {own, area_of(path)}:
            self._site.sign_ins.start(visit.request, response, area, user)
        return response

    async def _authenticate(self, visit: Visit) -> User:
        """Return the user of a form's name and password, or create that account."""
        address = visit.request.client.host if visit.request.client else ""
        if wait_s := self._limit.begin(address):
            raise Rejected(f"There were too many failed attempts. Try again in {wait_s} seconds.")
        member = self._site.services.member
        name, password = visit.text("name"), str(visit.form.get("password", ""))
        account: member_pb2.RegisterResponse | member_pb2.SignInResponse
        if "register" in visit.form:
            account = await member.Register(
                member_pb2.RegisterRequest(name=name, password=password)
            )
        else:
            account = await member.SignIn(member_pb2.SignInRequest(name=name, password=password))
        self._limit.succeed(address)
        return User(account.user_id, name, status(account, "role"), tuple(account.shop_ids))

    async def _add_chosen(self, visit: Visit, user: User) -> None:
        """Put the goods that a guest has chosen into the cart, once even after a double click."""
        if sku_id := number(str(visit.request.session.pop("chosen", ""))):
            services = self._site.services
            if all(item.sku_id != sku_id for item in await services.cart(user.user_id)):
                await services.change_cart_item(user.user_id, sku_id, add=1)

    async def _sign_out(self, visit: Visit) -> Response:
        """End all sign-ins of the page's account in this browser. Other accounts stay signed in."""
        request, sign_ins = visit.request, self._site.sign_ins
        name = visit.opened_as or visit.user.name
        users = {area: sign_ins.user_of(request, area) for area in AREAS.values()}
        # On MySQL, one account can have signed in with several spellings of its name.
        user_ids = {user.user_id for user in users.values() if user.name == name}
        for area, user in users.items():
            if user.user_id in user_ids:
                sign_ins.end(request, area)
        if visit.user.user_id not in {0, *user_ids}:
            notice = f"You are signed out as {name}. Another tab is signed in as {visit.user.name}."
            return visit.redirect(area_of(request.url.path).home, notice)
        return visit.redirect("/", f"You are signed out of the {area_of(request.url.path).name}.")
