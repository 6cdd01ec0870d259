"""Take the picture of the README: `python tools/readme_picture.py`. It needs Chromium.

It starts the sample shop, kills the balance service between the Try and the Confirm of an order,
restarts the service, and opens that order in the console.
"""

import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from io import BytesIO
from pathlib import Path

from PIL import Image
from playwright.sync_api import expect, sync_playwright
from trypact_shop import seed
from trypact_shop.credentials import token_path
from trypact_shop.demo import orders
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.demo.processes import Children
from trypact_shop.runtime.process import failpoint

PICTURE = Path(__file__).resolve().parent.parent / "docs/how-to/images/recovery.png"
# Finds and measures an element in one step, because an update of the page could replace it.
BOX = "selector => document.querySelector(selector).getBoundingClientRect().toJSON()"


def order_with_crash(shop: ShopCluster) -> str:
    """Place an order during which the balance service is killed; return its xid."""
    seed.stock_goods(shop.channels["inventory"])
    for buyer in orders.buyers_of(1):
        seed.open_account(shop.channels["balance"], buyer)
        seed.register(shop.channels["member"], buyer)
    balance = shop.participants["balance"]
    balance.stop()
    balance.start(shop.environment() | {failpoint.VARIABLE: "balance.freeze:confirm"})
    with ThreadPoolExecutor() as pool:
        order = pool.submit(orders.place, shop, orders.simple("crash", 1))
        balance.wait_killed(30)
        balance.start(shop.environment())
        return order.result().xid


def screenshot(url: str, token: str) -> bytes:
    """Return the branches and the timeline of a confirmed transaction as PNG."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1160, "height": 700}, device_scale_factor=1.5)
        page.goto(url)
        page.get_by_label("Token").fill(token)
        page.get_by_role("button", name="Sign in").click()
        expect(page.locator("h1")).to_contain_text("Confirmed", ignore_case=True)
        expect(page.locator(".waterfall .failure").first).to_be_attached()
        top = page.evaluate(BOX, "#branches")["top"] - 20
        bottom = page.evaluate(BOX, ".timeline")["bottom"] + 20
        return page.screenshot(
            full_page=True, clip={"x": 0, "y": top, "width": 1160, "height": bottom - top}
        )


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        Children(Path(folder)) as children,
        closing(ShopCluster(children, with_console=True)) as shop,
    ):
        shop.open()
        url = f"{shop.console_url}/transaction?xid={order_with_crash(shop)}"
        png = screenshot(url, token_path(children.credentials, "console").read_text())
    # The page has few colours, so a palette makes the file much smaller.
    image = Image.open(BytesIO(png)).quantize(method=Image.Quantize.MAXCOVERAGE)
    image.save(PICTURE, optimize=True)
    print(f"{PICTURE}: {PICTURE.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    main()
