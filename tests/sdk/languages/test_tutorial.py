"""The commands of the tutorials for other languages run in order, and print what they show."""

from pathlib import Path

import pytest

from tests.sdk.languages import builds, wallet
from tests.support.pages import sections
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


@pytest.mark.reads_repository
def test_tutorials_quote_the_java_examples() -> None:
    quoted = [block.text for block in THREE_LANGUAGES + SPRING if block.language == "java"]
    sources = wallet.EXAMPLE.glob("**/src/**/*.java")
    code = " ".join(word for source in sources for word in source.read_text().split())

    assert quoted
    assert [text for text in quoted if " ".join(text.split()) not in code] == []
