"""Starts the command of a bulk preview, and reads its result."""

import asyncio
import re
from html import unescape

import httpx

from tests.support.console import Browser, form_token_of, text_of


async def send(browser: Browser, preview: str, **fields: str) -> httpx.Response:
    """Send the form of a preview."""
    found = re.search(r'action="(/bulk/job[^"]+)"', preview)
    assert found, text_of(preview)
    form = {"token": form_token_of(preview), "reason": "ticket 7", "rate": "1000"} | fields
    return await browser.client.post(unescape(found[1]), data=form)


async def result_of(browser: Browser, started: httpx.Response) -> str:
    assert started.status_code == 303, text_of(started.text)
    await asyncio.gather(*(t for t in asyncio.all_tasks() if t.get_name() == "bulk command"))
    return await browser.open(started.headers["location"])
