"""The library for Java: its own tests, its guides, and its example under the conformance suite."""

import re
import shutil
from pathlib import Path

import pytest

from tests.sdk.languages import wallet
from tests.sdk.languages.conformance import check_conformance, documented_payload
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    Service,
    execute,
    install_fence,
    run_tool,
)
from tests.support.repository import ROOT
from tests.support.servers.process import (
    BIN,
    OutputNotFound,
    free_address,
    free_port,
    start_coordinator,
)

pytestmark = pytest.mark.long

VERSIONS_IN_BOOT_3 = {
    "boot": wallet.BOOT_OLDEST,
    "feign": "12.5",
    "mariadb": "3.5.11",
    "mybatis-spring": "3.0.6",
}
# The names of Boot 4, Spring 7 and Hibernate 7 that the library's tests use, and the earlier names.
NAMES_IN_BOOT_3 = {
    "boot.http.client.autoconfigure": "boot.autoconfigure.http.client",
    "boot.jackson.autoconfigure": "boot.autoconfigure.jackson",
    "boot.jdbc.autoconfigure": "boot.autoconfigure.jdbc",
    "boot.restclient.autoconfigure": "boot.autoconfigure.web.client",
    "boot.restclient": "boot.web.client",
    "boot.tomcat.servlet": "boot.web.embedded.tomcat",
    "orm.jpa.hibernate": "orm.hibernate5",
    "spring.http.clients": "spring.http.client",
    "engine.spi.TransactionCompletionCallbacks": "action.spi",
    "BeforeCompletionCallback": "BeforeTransactionCompletionProcess",
    "getTransactionCompletionCallbacks().registerCallback": "getActionQueue().registerProcess",
}
# In Boot 3, spring-boot-autoconfigure has the classes of these modules.
MODULE_OF_BOOT_4 = re.compile(
    r"(?s)<dependency>\s*<groupId>[^<]+</groupId>\s*"
    r"<artifactId>spring-boot-(?!autoconfigure|dependencies).*?</dependency>"
)


def check_library_tests(
    project: Path, arguments: list[str], server: str, request: pytest.FixtureRequest
) -> None:
    """Run the JUnit tests with a coordinator and databases, and check that none is skipped."""
    tmp_path = request.getfixturevalue("tmp_path")
    database_url = request.getfixturevalue(f"{server}_url")
    mariadb_url = request.getfixturevalue("mariadb_url")
    databases = {server: database_url, "mariadb": mariadb_url}
    for url in databases.values():
        install_fence(url)
    http, port = free_address(), free_port()
    (tmp_path / "secret").write_text(SECRET)
    coordinator, address = start_coordinator(
        f"sqlite:///{tmp_path}/journal.db", arguments=("--http-listen", http)
    )
    try:
        actions = ("--action", "debit:tcc", "--action", "pay:saga")
        add = ("participant", "add", "bank", *actions, "--secret-file", "secret")
        url = f"http://127.0.0.1:{port}/trypact"
        run_tool([BIN / "trypact", *add, "--url", url, "--server", address], tmp_path)
        output = wallet.maven(
            project,
            *arguments,
            TRYPACT_TEST_DATABASES=wallet.jdbc_url(server, database_url),
            TRYPACT_TEST_DRUID=" ".join(
                map(wallet.jdbc_url, databases, databases.values(), strict=True)
            ),
            TRYPACT_URL=f"http://{http}",
            TRYPACT_SIGNING_SECRET=SECRET,
            PORT=str(port),
        )
    finally:
        coordinator.kill()

    assert re.search(r"Tests run: [1-9]\d+, Failures: 0, Errors: 0, Skipped: 0\n", output), output


@pytest.mark.maven
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.usefixtures("mariadb_url")
@pytest.mark.parametrize("server", ["postgres", "mysql", "mariadb"])
def test_java_library_passes_its_own_tests(server: str, request: pytest.FixtureRequest) -> None:
    wallet.build()

    check_library_tests(wallet.LIBRARY, ["test"], server, request)


@pytest.mark.maven
@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.usefixtures("mariadb_url")
@pytest.mark.parametrize("server", ["postgres", "mysql"])
def test_java_library_passes_its_own_tests_with_spring_boot_3(
    server: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """Only the tests are compiled again, because applications get the jar built with Boot 4."""
    wallet.build()
    # The tests read the cases that all languages share.
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    project = tmp_path / "sdk/java"
    shutil.copytree(wallet.LIBRARY, project, ignore=shutil.ignore_patterns("target"))
    shutil.unpack_archive(wallet.library_jar(), project / "target/classes", "zip")
    pom = project / "pom.xml"
    pom.write_text(MODULE_OF_BOOT_4.sub("", pom.read_text()))
    for source in project.glob("src/test/**/*.java"):
        text = source.read_text()
        for name, earlier in NAMES_IN_BOOT_3.items():
            text = text.replace(name, earlier)
        source.write_text(text)
    options = [f"-D{name}.version={version}" for name, version in VERSIONS_IN_BOOT_3.items()]

    goals = ["compiler:testCompile", "surefire:test"]
    check_library_tests(project, [*goals, *options], server, request)


@pytest.mark.soak
@pytest.mark.maven
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize("server", ["postgres", "mysql"])
def test_java_payment_example_passes_its_junit_tests(
    server: str, request: pytest.FixtureRequest
) -> None:
    wallet.payment_command()  # Two runs of Maven must not compile the example at once.
    database_url = request.getfixturevalue(f"{server}_url")
    install_fence(database_url)
    execute(database_url, (ROOT / "examples/payment/schema.sql").read_text())
    url = wallet.jdbc_url(server, database_url).removeprefix("jdbc:")

    # A test must ignore the settings of a real installation.
    real = {"TRYPACT_URL": f"https://{free_address()}", "TRYPACT_PARTICIPANT_LISTEN": "[::1]:1"}
    output = wallet.maven(wallet.EXAMPLE / "payment", "test", DATABASE_URL=url, **real)

    assert "Tests run: 3, Failures: 0, Errors: 0, Skipped: 0\n" in output, output


@pytest.mark.maven
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.soak
def test_java_service_takes_500_concurrent_orders_when_its_database_is_busy(
    postgres_url: str, coordinator_url: str
) -> None:
    install_fence(postgres_url)
    wallet.build()

    output = wallet.maven(
        wallet.LIBRARY,
        "test",
        "-Dtest=BusyServiceSoak",
        TRYPACT_TEST_DATABASES=wallet.jdbc_url("postgres", postgres_url),
        TRYPACT_URL=coordinator_url,
    )

    assert "Tests run: 2, Failures: 0, Errors: 0, Skipped: 0\n" in output, output


@pytest.mark.maven
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.soak  # its crash cases start the JVM seven times
async def test_java_example_passes_all_conformance_cases(mysql_url: str) -> None:
    install_fence(mysql_url)
    with wallet.start_wallet(mysql_url, SECRET) as service:
        assert service.get("/accounts/ada") == {"balance": 1_000_000, "frozen": 0}
        await check_conformance(
            service,
            "wallet.debit",
            # The note shows that the signature is verified on bytes, not on decoded text.
            payload=documented_payload("wallet.debit") | {"note": "é€😀"},
            amount="cents",
            refused={"account": "ada", "cents": 2_000_000},
            probe="/accounts/ada",
        )


@pytest.mark.soak
@pytest.mark.maven
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_java_participant_names_the_remedy_when_jackson_is_too_old() -> None:
    database = "jdbc:postgresql://unused/"
    java, *options = wallet.recipes_command(database, "Abilities", jackson=wallet.JACKSON_TOO_OLD)
    # Without this, the JVM would not load the classes that a method mentions before it runs.
    options.insert(options.index("-cp"), "-XX:+BytecodeVerificationRemote")

    with pytest.raises(OutputNotFound, match=r"needs Jackson 2.15 or later, but .* 2.13.5"):
        Service([java, *options, "http://unused", "1"], "")


@pytest.mark.maven
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_java_shops_compile() -> None:
    """The tests that start these examples run in `make soak`."""
    for *_, jar in (wallet.shop_command(), wallet.payment_command()):
        assert Path(jar).is_file()
