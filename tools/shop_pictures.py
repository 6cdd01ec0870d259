"""Take the pictures of the sample application and the console: `python tools/shop_pictures.py`.

It needs `trypact shop up` with a new folder, since it orders and ships goods of the sample data.
An argument is the URL of the shop.
"""

import re
import shutil
import sys
from io import BytesIO
from pathlib import Path

from PIL import Image
from playwright.sync_api import Browser, Page, expect, sync_playwright
from trypact_shop.credentials import configured_folder, token_path

FOLDER = Path(__file__).resolve().parent.parent / "docs/how-to/images"


def sign_in(browser: Browser, url: str, name: str) -> Page:
    page = browser.new_context(base_url=url, viewport={"width": 1120, "height": 700}).new_page()
    page.goto("/sign-in")
    page.get_by_label("Name").fill(name)
    page.get_by_label("Password").fill("tea-shop")
    page.get_by_role("button", name="Sign in", exact=True).click()
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
    return page


def take(page: Page, name: str) -> None:
    path = FOLDER / f"shop-{name}.png"
    page.evaluate("document.activeElement.blur()")
    # The pages have few colours, so a palette makes the file much smaller.
    Image.open(BytesIO(page.screenshot())).quantize(128).save(path, optimize=True)
    print(f"{path}: {path.stat().st_size // 1024} KiB")


def fill_cart(buyer: Page, goods: tuple[str, ...]) -> None:
    """Fill the cart, and open the checkout."""
    for name in goods:
        buyer.goto("/")
        buyer.get_by_role("button", name=f"Add {name} to the cart").click()
    buyer.get_by_role("link", name="Cart").click()
    buyer.get_by_role("link", name="Check out").click()


def main() -> None:
    url = sys.argv[1] if len(sys.argv) > 1 else "http://127.0.0.1:7070"
    FOLDER.mkdir(exist_ok=True)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        buyer, seller = (sign_in(browser, url, name) for name in ("buyer1", "kiln"))
        fill_cart(buyer, ("Green tea", "Green tea", "Celadon cup", "Cast-iron teapot"))
        buyer.get_by_label("Coupon of ¥5.00 for all shops").check()
        expect(buyer.locator("aside")).to_contain_text("−¥5.00")
        buyer.get_by_role("button", name="Place order").click()
        buyer.get_by_role("link", name="Pay with Alipay").click()
        buyer.get_by_role("button", name="Pay", exact=True).click()
        expect(buyer.locator("h1 .status")).to_have_text("Paid", timeout=60_000)
        paid = buyer.url
        buyer.goto("/")
        take(buyer, "goods")

        seller.goto("/office/ship")
        take(seller, "office")
        seller.locator("form.job", has_text="Kiln & Clay").get_by_label("Parcel number").fill("SF1")
        seller.get_by_role("button", name=re.compile("Ship shop order")).first.click()
        expect(seller.get_by_role("status")).to_contain_text("is shipped")
        buyer.goto(paid)
        buyer.set_viewport_size({"width": 1120, "height": 1060})
        take(buyer, "order")
        buyer.set_viewport_size({"width": 1120, "height": 700})
        buyer.get_by_role("link", name="All transactions of the order").click()
        buyer.get_by_label("Token").fill(token_path(configured_folder(), "operator").read_text())
        buyer.get_by_role("button", name="Sign in").click()
        buyer.locator('main a[href*="/transaction?xid=order-"]').first.click()
        expect(buyer.get_by_role("heading", name="Branches")).to_be_visible()
        take(buyer, "console")
        browser.close()


if __name__ == "__main__":
    main()
