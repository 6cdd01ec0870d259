"""The commands that run the examples of other languages work in order, and print what they show."""

import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.sdk.languages import builds, wallet
from tests.support.language_services import TOOL_SECONDS_MAX, install_fence
from tests.support.pages import Block, sections
from tests.support.tutorials import check_commands

pytestmark = [pytest.mark.soak, pytest.mark.processes]

QUICK_JVM = " ".join(wallet.QUICK_JVM)
# The first block of each section builds the example.
_, *THREE_LANGUAGES = sections("examples/README.md")["One transaction in three languages"]
_, *SPRING = sections("examples/README.md")["Shop in Spring"]


@pytest.mark.go
@pytest.mark.mariadb  # for the client `mysql`
@pytest.mark.maven
@pytest.mark.curl
@pytest.mark.timeout(900)
def test_transfer_in_three_languages_prints_shown_output(
    postgres_url: str, mysql_url: str, tmp_path: Path, processes: None
) -> None:
    wallet.build()
    builds.build_go()
    check_commands(THREE_LANGUAGES, mysql_url, postgres_url, tmp_path, JAVA_TOOL_OPTIONS=QUICK_JVM)


@pytest.mark.mariadb
@pytest.mark.maven
@pytest.mark.curl
@pytest.mark.timeout(900)
def test_spring_shop_prints_shown_output(mysql_url: str, tmp_path: Path, processes: None) -> None:
    wallet.shop_command()
    maven = {name: os.environ[name] for name in ("JAVA_HOME", "MAVEN_OPTS") if name in os.environ}
    check_commands(SPRING, mysql_url, "", tmp_path, JAVA_TOOL_OPTIONS=QUICK_JVM, **maven)


@pytest.mark.maven
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize("server", ["postgres", "mysql", "mariadb"])
def test_spring_checkout_passes_its_junit_tests(
    server: str, request: pytest.FixtureRequest
) -> None:
    wallet.shop_command()  # Two runs of Maven must not compile the shop at once.
    database_url = request.getfixturevalue(f"{server}_url")
    install_fence(database_url)
    url = wallet.jdbc_url(server.replace("mariadb", "mysql"), database_url)

    output = wallet.maven(wallet.EXAMPLE / "shop", "test", DATABASE_URL=url.removeprefix("jdbc:"))

    [summary] = (block.text for block in SPRING if block.text.startswith("[INFO] Tests run"))
    assert summary in output, output


@pytest.mark.mariadb
@pytest.mark.maven
@pytest.mark.curl
@pytest.mark.timeout(900)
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

    wallet.shop_command()
    with ThreadingHTTPServer(("127.0.0.1", 0), Account) as account:
        threading.Thread(target=account.serve_forever, daemon=True).start()
        script = "".join(block.text for block in SPRING if block.language == "sh")
        script = script.partition("; buy a WELCOME; show")[0].replace("; service account 8083", "")
        script = script.replace("/orders", "/feign/orders")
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
