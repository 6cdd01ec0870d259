"""The documentation site: faults that fail its build, and its pages in a browser."""

import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import Browser, sync_playwright

from tests.support.repository import ROOT, files
from tests.support.sdk_reference import documented_modules, exported
from tests.support.servers.programs import require

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

SITE = "build/site/html"


def build(repository: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, ROOT / "tools/docs_site.py", "build"]
    return subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("path", "text", "complaint"),
    [
        ("docs/guide.md", "[a](../program.py) [b](../README.md#home)", "No issues found"),
        ("docs/guide.md", "[a](nowhere.md)", "page does not exist"),
        ("docs/guide.md", "[a](../nowhere.py)", "page does not exist"),
        ("docs/guide.md", "![a](nowhere.png)", "image does not exist"),
        ("docs/guide.md", "[a](../README.md#nowhere)", "anchor does not exist"),
        ("docs/unlisted.md", "", "must list these pages: docs/unlisted.md"),
    ],
)
def test_site_build_reports_broken_links_and_unlisted_pages(
    tmp_path: Path, path: str, text: str, complaint: str
) -> None:
    shutil.copy(ROOT / "zensical.toml", tmp_path)
    (tmp_path / "docs").mkdir()
    table = "| topic | pages |\n| --- | --- |\n| Guides | [Guide](docs/guide.md) |\n"
    (tmp_path / "README.md").write_text(f"# Home\n\n## Documentation\n\n{table}")
    (tmp_path / "program.py").write_text("print()\n")
    (tmp_path / "docs/guide.md").write_text("# Guide\n")
    (tmp_path / path).write_text(f"# Page\n\n{text}\n")

    built = build(tmp_path)

    assert complaint in built.stdout + built.stderr
    assert (built.returncode == 0) == (complaint == "No issues found")


def is_up_to_date(site: Path) -> bool:
    index = site / "index.html"
    if not (index.exists() and (ROOT / ".git").exists()):
        return False
    return index.stat().st_mtime > max((ROOT / path).stat().st_mtime for path in files())


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The folder of the site, which `make lint` has built unless a file has changed since."""
    if is_up_to_date(ROOT / SITE):
        yield ROOT / SITE
        return
    # Test processes must not build in the same folder.
    repository = tmp_path_factory.mktemp("site") / "repository"
    ignored = shutil.ignore_patterns(".venv", ".git", ".*cache", "build", "node_modules")
    shutil.copytree(ROOT, repository, ignore=ignored)
    built = build(repository)
    assert built.returncode == 0, built.stdout + built.stderr
    yield repository / SITE
    shutil.rmtree(repository)


@pytest.fixture
def address(site: Path) -> Iterator[str]:
    handler = partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def chromium() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=require("chromium")[0])
        yield browser
        browser.close()


def test_sdk_reference_shows_all_exported_names_and_formats_examples(site: Path) -> None:
    for module in documented_modules():
        page = (site / f"docs/reference/sdk/{module}.html").read_text()
        shown = {*re.findall(r'<h2 id="([^"]+)"', page), *documented_modules()}
        prose = re.sub(r"<pre.*?</pre>", "", page, flags=re.DOTALL)

        assert {f"{module}.{name}" for name in exported(module)} - shown == set()
        # Markdown takes an example outside of a code block for a quotation.
        assert re.findall("<blockquote>|&gt;&gt;&gt;", prose) == [], module


def test_sdk_reference_links_every_raised_error_of_the_sdk(site: Path) -> None:
    own = {name for module in documented_modules() for name in exported(module)}
    linked, unlinked = set(), []
    for module in documented_modules():
        page = (site / f"docs/reference/sdk/{module}.html").read_text()
        for section in re.findall(r">Raises:</span>.*?</ul>", page, flags=re.DOTALL):
            for raised in re.findall(r"<li[^>]*>\s*<code>(.*?)</code>", section, flags=re.DOTALL):
                linked |= {*re.findall(r">(\w+)</a>", raised)}
                rest = re.sub(r"<a .*?</a>|<[^>]*>", " ", raised, flags=re.DOTALL)
                unlinked += [f"{module}: {name}" for name in own & {*re.findall(r"\w+", rest)}]

    assert unlinked == []
    # The client's module imports neither error, and the second is defined in a private module.
    assert {"TransactionCancelled", "RequestRefused"} <= linked


@pytest.mark.soak
def test_site_fits_a_phone_and_searches_without_other_hosts(
    chromium: Browser, address: str
) -> None:
    page = chromium.new_page(viewport={"width": 400, "height": 800})
    page.set_default_timeout(120_000)
    requested: list[str] = []
    page.on("request", lambda request: requested.append(request.url))

    page.goto(f"{address}/docs/how-to/participants.html")
    assert page.evaluate("document.documentElement.scrollWidth") <= 400

    page.locator("header").get_by_role("button", name="Search").first.click()
    for word, result in [
        ("GlobalTransactional", "a[href*='existing-services.html']"),
        ("PgBouncer", "a[href*='deploy.html'][href$='#pgbouncer-and-other-connection-poolers']"),
        ("Feign", "a[href*='java/databases.html']"),
    ]:
        page.get_by_placeholder("Search").fill(word)
        page.locator(f"{result}:not(.md-nav__link)").first.wait_for()
    assert [url for url in requested if url.startswith("http") and address not in url] == []


@pytest.mark.soak
def test_site_search_finds_the_terms_of_other_projects(chromium: Browser, address: str) -> None:
    page = chromium.new_page(viewport={"width": 400, "height": 800})
    page.set_default_timeout(120_000)
    page.goto(f"{address}/docs/how-to/participants.html")
    page.locator("header").get_by_role("button", name="Search").first.click()

    # Consecutive searches lead to different sections, so that an earlier result cannot match.
    for words, project in [
        ("workflow id reuse policy", "temporal"),
        ("fence log clean period", "seata"),
        ("search attributes", "temporal"),
        ("durable sleep", "dbos"),
        ("start to close timeout", "temporal"),
        ("awakeable", "restate"),
        ("TransCronInterval", "dtm"),
    ]:
        page.get_by_placeholder("Search").fill(words)
        result = f"a[href*='coming-from.html'][href*='#{project}']"
        page.locator(f"{result}:not(.md-nav__link)").first.wait_for()
