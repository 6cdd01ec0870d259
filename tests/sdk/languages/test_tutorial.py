"""The commands of the tutorials for other languages run in order, and print what they show."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.sdk.languages import builds, wallet
from tests.support.pages import Block, sections
from tests.support.tutorials import check_commands

QUICK_JVM = " ".join(wallet.QUICK_JVM)
THREE_LANGUAGES, SPRING = (
    [block for heading, blocks in sections(page).items() if heading != "Build" for block in blocks]
    for page in ("docs/tutorial/three-languages.md", "docs/tutorial/spring.md")
)


@pytest.mark.go
@pytest.mark.mariadb  # for the client `mysql`
@pytest.mark.maven
@pytest.mark.curl
@pytest.mark.timeout(900)
def test_tutorial_in_three_languages_prints_shown_output(
    postgres_url: str, mysql_url: str, tmp_path: Path, processes: None
) -> None:
    wallet.build()
    builds.build_go()
    check_commands(THREE_LANGUAGES, mysql_url, postgres_url, tmp_path, JAVA_TOOL_OPTIONS=QUICK_JVM)


@pytest.mark.mariadb
@pytest.mark.maven
@pytest.mark.curl
@pytest.mark.timeout(900)
@pytest.mark.soak
def test_spring_tutorial_prints_shown_output(
    mysql_url: str, tmp_path: Path, processes: None
) -> None:
    wallet.build()
    wallet.maven(wallet.EXAMPLE / "shop", "package", "-Dmaven.test.skip")
    check_commands(SPRING, mysql_url, "", tmp_path, JAVA_TOOL_OPTIONS=QUICK_JVM)


@pytest.mark.mariadb
@pytest.mark.maven
@pytest.mark.curl
@pytest.mark.timeout(900)
@pytest.mark.soak
def test_spring_shop_drops_the_transaction_and_keeps_its_timeout_when_redirected(
    mysql_url: str, tmp_path: Path, processes: None
) -> None:
    has_transaction: dict[str, bool] = {}

    class Account(BaseHTTPRequestHandler):
        """Redirects to a login page at another origin, which never responds."""

        def do_POST(self) -> None:
            path = self.path.partition("?")[0]
            has_transaction[path] = any(key.lower().startswith("trypact-") for key in self.headers)
            if path == "/login":
                self.rfile.read()
                return
            self.send_response(307)
            self.send_header("location", f"http://localhost:{account.server_port}/login")
            self.send_header("content-length", "0")
            self.end_headers()

    wallet.build()
    wallet.maven(wallet.EXAMPLE / "shop", "package", "-Dmaven.test.skip")
    with ThreadingHTTPServer(("127.0.0.1", 0), Account) as account:
        threading.Thread(target=account.serve_forever, daemon=True).start()
        script = "".join(block.text for block in SPRING if block.language == "sh")
        script = script.partition("; buy 1 2")[0].replace("; service account 8083", "")
        script = script.replace("8083", str(account.server_port)).replace("shop_", "redirected_")
        options = f"{QUICK_JVM} -Dspring.http.clients.read-timeout=5s"
        try:
            check_commands(
                [Block("sh", script)], mysql_url, "", tmp_path, JAVA_TOOL_OPTIONS=options
            )
        finally:
            account.shutdown()

    assert has_transaction == {"/debits": True, "/login": False}
    assert "TimeoutException" in (tmp_path / "storage.log").read_text()


@pytest.mark.reads_repository
def test_tutorials_quote_the_java_examples() -> None:
    quoted = [block.text for block in THREE_LANGUAGES + SPRING if block.language == "java"]
    sources = wallet.EXAMPLE.glob("**/src/**/*.java")
    code = " ".join(word for source in sources for word in source.read_text().split())

    assert quoted
    assert [text for text in quoted if " ".join(text.split()) not in code] == []
