"""Support finds an order by any spelling of its number, and sees how the order has ended."""

import re
from html import unescape
from urllib.parse import urlencode
from uuid import UUID

import pytest
from trypact_coordinator.console.model.search import label_search
from trypact_coordinator.console.pages import transactions

from tests.support.cli import run
from tests.support.console import Browser, text_of
from tests.support.harness import Harness, branch
from tests.support.scripted_participant import refuses

SPELLINGS = [
    *("17", "#17", " 17 ", "17.", '"17"', "(17)", "\u200b17", "\uff11\uff17"),
    *("order-17", "ORDER-17", "Order 17", "order  #17", "Order: 17", "order_17", "order\u201317"),
    *("order=17", "Order:17", "17 order", "xid=order-17", "xid:order-17"),
]


async def search(browser: Browser, text: str, **parameters: str) -> str:
    """Return the address to which a search leads, or the text of its list."""
    response = await browser.client.get("/transactions", params={"q": text, **parameters})
    return response.headers.get("location") or text_of(response.text)


def page_of(xid: str) -> str:
    return f"/transaction?{urlencode({'xid': xid})}"


async def refuse(harness: Harness, *xids: str) -> None:
    harness.participant.on("no", "Try", refuses("no_money"))
    for xid in xids:
        await harness.execute(branch("no"), xid=xid)


async def test_each_spelling_of_a_number_leads_to_its_order(
    harness: Harness, browser: Browser
) -> None:
    for xid in ("order-17", "order-170", "order-7"):
        await harness.execute(branch(), xid=xid)

    found = {text: await search(browser, text) for text in SPELLINGS}

    assert found == dict.fromkeys(SPELLINGS, page_of("order-17"))
    for text in ("Order no. 17", "order17", "0017", "订单17", "refund-17", "id=17"):
        page = await search(browser, text)
        assert "These have the number 17. State" in page, text
        assert "order-170" not in page
    for text in ("1", "#", "-", "order-18"):
        assert "No transactions found" in await search(browser, text), text


async def test_number_is_found_with_groups_of_digits(harness: Harness, browser: Browser) -> None:
    await harness.execute(branch(), xid="order-12345678")

    for text in ("12,345,678", "12.345.678", "12\u202f345\u202f678", "No. 1234 5678"):
        assert "These have the number 12345678. State" in await search(browser, text), text


async def test_search_takes_the_syntax_of_a_filter(harness: Harness, browser: Browser) -> None:
    await harness.execute(branch(), xid="first", labels={"order": "36", "name": "Ada"})
    await harness.execute(branch(), xid="second", labels={"order": "36", "label.name": "Ada"})

    for text in ("order=36 and label.name=Ada", 'state="confirmed" AND label."name"="Ada"'):
        page = await search(browser, text)
        assert ("Confirmed first" in page, "second" in page) == (True, False), text
    assert "Confirmed second" in await search(browser, label_search("label.name", "Ada"))


async def test_command_line_takes_the_exact_spellings_and_explains_an_empty_list(
    harness: Harness,
) -> None:
    await harness.execute(branch(), xid="order-ann~-marie-17")
    await harness.execute(branch(), xid="order-18")

    async def listed(text: str) -> tuple[str, bool]:
        done = await run("tx", "list", "--text", text, "-o", "ids", server=harness.server.address)
        return done.out, "Only whole words and numbers are compared" in done.err

    for text in ("Order 18", "order  #18", "\uff11\uff18"):
        assert await listed(text) == ("order-18\n", False), text
    assert await listed("Ann-Marie") == ("order-ann~-marie-17\n", False)
    for text in ("refund 18", "1", "#"):
        assert await listed(text) == ("", True), text


async def test_empty_result_names_a_participant_that_is_not_known(
    harness: Harness, browser: Browser
) -> None:
    await harness.execute(branch(), xid="order-18")

    async def outputs(name: str) -> list[str]:
        filter_, server = f"participant={name} and state=canceled", harness.server.address
        bulk = await run("tx", "bulk", "retry", "--filter", filter_, "--reason", "r", server=server)
        listed = await run("tx", "list", "--filter", filter_, server=server)
        preview = await browser.client.get("/bulk", params={"command": "retry", "filter": filter_})
        assert (bulk.code, listed.code) == (0, 0)
        return [bulk.out, listed.err, preview.text, await search(browser, filter_)]

    assert all("No such participant is known" in each for each in await outputs("inventroy"))
    assert not any("No such participant" in each for each in await outputs("inventory"))


async def test_command_line_lists_the_transactions_since_a_date(harness: Harness) -> None:
    await harness.execute(branch(), xid="order-18")

    for option, expected in ("--since", "order-18\n"), ("--older-than", ""):
        arguments = ("tx", "list", option, "2001-02-03", "-o", "ids")
        listed = await run(*arguments, server=harness.server.address)
        assert (listed.code, listed.out) == (0, expected)
        assert "2001-02-03 means 2001-02-03 00:00:00" in listed.err


async def test_search_opens_no_other_order_that_has_the_number_in_a_label(
    harness: Harness, browser: Browser
) -> None:
    await harness.execute(branch(), xid="order-5", labels={"customer": "17"})

    for text in ("order-17", "Order 17"):
        page = await search(browser, text)

        assert "These transactions have its words in different places" in page
        assert "order-5" in page
        assert "all that match" not in page


async def test_uuid_is_found_with_and_without_its_hyphens(
    harness: Harness, browser: Browser
) -> None:
    first, second = UUID(int=2**127 + 1), UUID(int=2**127 + 2)

    for uuid, xid in ((first, f"order-{first}"), (second, f"order-{second.hex}")):
        await harness.execute(branch(), xid=xid)

        for text in (str(uuid), uuid.hex.upper(), f"{{{uuid}}}"):
            assert await search(browser, text) == page_of(xid), text


async def test_empty_list_says_why_the_search_may_have_missed_an_order(
    harness: Harness, browser: Browser
) -> None:
    await harness.execute(branch(), xid="order-170", labels={"name": "Ada"})

    assert "Only whole words and numbers" in await search(browser, "order=17")
    assert 'has the filter state="cancelled"' in await search(browser, "170 state=cancelled")
    assert 'put the key in quotes, as in "name"=Ada' in await search(browser, "name=Ada")
    assert "Confirmed order-170" in await search(browser, '"name"=Ada')


async def test_order_number_leads_to_the_attempt_that_has_succeeded(
    harness: Harness, browser: Browser
) -> None:
    await refuse(harness, "order-19", "order-19~2", "order-2", "order-2~2", "order-3")
    await harness.execute(branch(), xid="order-19~3")
    await harness.coordinator.writer.flush()

    for text in ("19", "order-19", "Order 19"):
        assert await search(browser, text) == page_of("order-19~3")
    assert await search(browser, "2") == page_of("order-2~2")
    paid = await browser.open(page_of("order-19~3"))
    assert re.search("Attempts .* order-19 Cancelled .* order-19~2 Cancelled .*~3 Confirmed", paid)
    refused = await browser.open(page_of("order-19"))
    assert "The outcome of the order is in order-19~3 : Confirmed" in refused
    assert "No action is needed" not in refused
    assert "attempt" not in (await browser.open(page_of("order-3"))).lower()

    explained = await run("tx", "explain", "order-19", server=harness.server.address)
    text = " ".join(explained.out.split())
    assert "The request was retried with its key, and order-19~3 is confirmed." in text
    assert "order-19~3 (confirmed), order-19~2 (cancelled), order-19 (cancelled)" in text


async def test_attempts_are_found_beyond_one_lookup_and_after_pruning(harness: Harness) -> None:
    await refuse(harness, "k", *(f"k~{number}" for number in range(2, 54)))
    await harness.execute(branch(), xid="k~54")
    await harness.coordinator.writer.flush()
    await harness.coordinator._journal.prune(harness.coordinator.clock.now() + 1, 100)

    attempts = await harness.coordinator.operators.attempts("k")

    assert [tx.xid for tx in attempts] == [f"k~{number}" for number in range(5, 55)]


async def test_label_is_found_by_its_value_however_rare_its_key_is(
    harness: Harness, browser: Browser
) -> None:
    await harness.execute(branch(), xid="labelled", labels={"order": "27", "note": "é" * 100})
    for number in range(105):
        await harness.begin(f"plain{number}")

    for text in ("27", "É" * 100):
        assert (await search(browser, text)).startswith(page_of("labelled"))


async def test_order_that_is_found_by_a_label_says_so(harness: Harness, browser: Browser) -> None:
    labels = {"customer": "55", "shop": "155", "note": "订单66号"}
    await harness.execute(branch(), xid="order-7", labels=labels)

    for text, label in (("55", "customer=55"), ("#55", "customer=55"), ("66", "note=订单66号")):
        page = await browser.open(await search(browser, text))
        assert f"is not in the id of this transaction. It matches its label {label} ." in page
    assert "It matches" not in await browser.open(await search(browser, "7"))


@pytest.mark.parametrize("xid", ["tracking:77", "order=34", "state=red", "name:x", '"a"', "+++"])
async def test_xid_that_looks_like_a_filter_is_found(
    harness: Harness, browser: Browser, xid: str
) -> None:
    await harness.execute(branch(), xid=xid)

    assert await search(browser, xid) == page_of(xid)


async def test_list_names_the_exact_xid_among_many_matches(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "PAGE_SIZE", 1)
    for xid in ("order-1", "order-1-a", "order-1-b"):
        await harness.execute(branch(), xid=xid)

    assert "This is the id of the order order-1 : Confirmed" in await search(browser, "order-1")


async def test_older_page_and_views_keep_the_meaning_of_a_search(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "PAGE_SIZE", 1)
    for xid in ("order-ada-1", "order-ada-2"):
        await harness.execute(branch(), xid=xid)
    await refuse(harness, "refund-2")

    first = await browser.client.get("/transactions", params={"q": "ada order"})
    (older,) = re.findall(r'href="([^"]+)">Older', first.text)

    assert "Confirmed order-ada-1" in await browser.open(unescape(older))
    assert "No transactions found" in await search(browser, "order-ada-2", view="cancelled")


async def test_several_labels_must_all_match(harness: Harness, browser: Browser) -> None:
    for xid, order, customer in (("both", "36", "7"), ("one", "36", "8"), ("other", "37", "7")):
        await harness.execute(branch(), xid=xid, labels={"order": order, "customer": customer})

    page = await search(browser, "order=36 customer=7")
    options = ("--label", "order=36", "--label", "customer=7", "-o", "ids")

    assert re.findall(r"Confirmed (\w+) test", page) == ["both"]
    assert (await run("tx", "list", *options, server=harness.server.address)).out == "both\n"


async def test_links_of_any_label_lead_to_its_transaction(
    harness: Harness, browser: Browser
) -> None:
    labels = {"size": '27"', "q": '"a" b\\', "state": "CA", "a=b:c": " x\ny ", "empty": ""}
    await harness.execute(branch(), xid="odd", labels=labels)
    page = (await browser.client.get(page_of("odd"))).text
    links = re.findall(r'class="label" href="([^"]+)"', page)
    assert len(links) == len(labels)

    for link in links:
        history = (await browser.client.get(unescape(link))).text
        (back,) = re.findall(r'class="crumb"><a href="([^"]+)"', history)

        assert "odd" in text_of(history), link
        assert "Confirmed odd" in await browser.open(unescape(back)), link
