"""The steps of a user of the storefront in Chromium."""

from collections.abc import Callable

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect

from tests.shop.storefront_user import PASSWORD, StorefrontUser, new_name
from tests.support.shop.buyer import Buyer

WIDE = {"viewport": {"width": 1280, "height": 800}, "color_scheme": "light"}
NARROW = {"viewport": {"width": 400, "height": 800}, "color_scheme": "dark"}
# `Axe.run` loads axe for each call, and transfers the results of all passed rules too.
_VIOLATIONS = """async (options) => {
    const {violations} = await axe.run({...options, resultTypes: ["violations"]});
    return violations.map((rule) => `${rule.id}: ${rule.nodes[0].html}`);
}"""
_SIDEWAYS = "document.documentElement.scrollWidth > document.documentElement.clientWidth"
_COLOUR_RULES = ["color-contrast", "link-in-text-block"]
Open = Callable[..., Page]


def sign_in(page: Page, name: str = "") -> None:
    """Sign in; without a name, create an account."""
    page.goto("/sign-in")
    page.get_by_label("Name").fill(name or new_name())
    page.get_by_label("Password").fill(PASSWORD)
    with page.expect_navigation():
        page.get_by_role(
            "button", name="Sign in" if name else "Create an account", exact=True
        ).click()
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()


def open_order(open_shop: Open, user: StorefrontUser, goods: Buyer, pieces: int = 1) -> Page:
    """Order goods without the browser, and open the page of the order."""
    user.place_order(goods, pieces)
    page = open_shop("about:blank")
    open_session(page, user)
    page.goto(user.path)
    return page


def open_session(page: Page, user: StorefrontUser) -> None:
    """Use the session of a user without a browser."""
    cookies = [
        {"name": name, "value": value, "url": str(user.http.base_url)}
        for name, value in user.http.cookies.items()
    ]
    page.context.add_cookies(cookies)


def pay(page: Page, callback: str = "none") -> None:
    """Pay at the gateway's page, which leads back to the order."""
    page.get_by_role("link", name="Pay with Alipay").click()
    page.get_by_label("Fault in the callback").select_option(callback)
    page.get_by_role("button", name="Pay", exact=True).click()
    page.wait_for_url("**/orders/*")


def expect_status(page: Page, status: str) -> None:
    """Wait until the open page shows the order's status; it is not loaded again."""
    expect(page.locator("h1 .status")).to_have_text(status)


def fits_width(page: Page) -> bool:
    """Whether the page needs no scrolling to the side."""
    return not page.evaluate(_SIDEWAYS)


def check(page: Page) -> None:
    """The page has no accessibility violation in both colour schemes, and fits its width."""
    page.evaluate(Axe().axe_script)
    violations = page.evaluate(_VIOLATIONS, {})
    assert fits_width(page)
    # The schemes differ only in their colours.
    is_dark = page.evaluate("matchMedia('(prefers-color-scheme: dark)').matches")
    page.emulate_media(color_scheme="light" if is_dark else "dark")
    violations += page.evaluate(_VIOLATIONS, {"runOnly": _COLOUR_RULES})
    page.emulate_media(color_scheme="dark" if is_dark else "light")
    assert not violations, violations


def place_order(page: Page) -> None:
    """Place the order with a new address."""
    for label, text in {
        "Recipient": "Ada",
        "Phone": "138 0000 0001",
        "Address": "Harbour Road 12",
    }.items():
        page.get_by_label(label).fill(text)
    page.get_by_role("button", name="Place order").click()
    page.wait_for_url("**/orders/*")
