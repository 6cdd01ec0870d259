"""Checks the versions and names of a release: `python3 -m tools.check_release TAG`.

Each package must have the version of the tag. A variable such as PUBLISH_NPM switches the
publication of a package on, and has the name under which the owner publishes it. The package must
have that name, and a package with links needs the repository's address. The script runs in the root
of the repository, and needs only the standard library.
"""

import json
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path

from tools.release_sources import repository_url

GUIDE = "docs/how-to/release.md#names-to-choose"
PYPROJECT = "pyproject.toml"
SHOP_PYPROJECT = "participants/pyproject.toml"
CHART = "deploy/helm/Chart.yaml"
VALUES = "deploy/helm/values.yaml"
POM = "sdk/java/pom.xml"
PACKAGE_JSON = "sdk/typescript/package.json"

# The form of each variable's value, and an example.
FORMS = {
    "PUBLISH_PYPI": (r"(?!true$|false$)[a-z][\w.-]+", "trypact"),
    "PUBLISH_IMAGE": (r"ghcr\.io(/[a-z0-9._-]+){2,}", "ghcr.io/acme/trypact"),
    "PUBLISH_CHART": (r"ghcr\.io(/[a-z0-9._-]+)+", "ghcr.io/acme/charts"),
    "PUBLISH_MAVEN": (r"[\w-]+(\.[\w-]+)+", "io.github.acme"),
    "PUBLISH_NPM": (r"@[a-z0-9._-]+/[a-z0-9._-]+", "@acme/trypact"),
    "PUBLISH_SITE": (r"https://[\w.-]+(/\S*)?", "https://acme.github.io/trypact/"),
}
NEED_REPOSITORY_URL = ("PUBLISH_PYPI", "PUBLISH_MAVEN", "PUBLISH_NPM")


def field(path: str, name: str) -> str:
    """Return a field of a package's metadata. In XML and YAML, its first occurrence counts."""
    text = Path(path).read_text()
    if path.endswith(".toml"):
        return str(tomllib.loads(text)["project"][name])
    if path.endswith(".json"):
        return str(json.loads(text)[name])
    pattern = rf"<{name}>(.*)</{name}>" if path.endswith(".xml") else rf"^ *{name}: \"?([^\s\"]+)"
    return str(re.findall(pattern, text, re.MULTILINE)[0])


def version_errors(tag: str) -> Iterator[str]:
    fields = [(path, "version") for path in (PYPROJECT, SHOP_PYPROJECT, CHART, POM, PACKAGE_JSON)]
    for path, name in [*fields, (CHART, "appVersion")]:
        version = field(path, name)
        if tag != f"v{version}":
            yield f"{path}: {name} is {version}, but the tag is {tag}. Set it, and tag again."


def expected_names(variable: str, name: str) -> list[tuple[str, str, str]]:
    """Return the file, the field and the value of each name that a variable determines."""
    return {
        "PUBLISH_PYPI": [(PYPROJECT, "name", name), (SHOP_PYPROJECT, "name", f"{name}-shop")],
        "PUBLISH_IMAGE": [(VALUES, "repository", name)],
        "PUBLISH_CHART": [],
        "PUBLISH_MAVEN": [(POM, "groupId", name)],
        "PUBLISH_NPM": [(PACKAGE_JSON, "name", name)],
        "PUBLISH_SITE": [],
    }[variable]


def name_errors(variable: str, name: str) -> Iterator[str]:
    form, example = FORMS[variable]
    if not re.fullmatch(form, name):
        yield f"{variable} is {name}. Set it to a name that you own, such as {example}."
        return
    for path, key, expected in expected_names(variable, name):
        found = field(path, key)
        if found != expected:
            yield f"{path}: {key} is {found}, but {variable} needs {expected}. Rename the package."


def address_errors(variables: Mapping[str, str]) -> Iterator[str]:
    needing = ", ".join(filter(variables.get, NEED_REPOSITORY_URL))
    try:
        if not repository_url() and needing:
            yield f"{PYPROJECT}: repository-url is empty. Set it, or unset {needing}."
    except ValueError as error:
        yield str(error)


def chart_errors(chart_folder: str, image: str) -> Iterator[str]:
    if not image:
        yield "PUBLISH_CHART needs PUBLISH_IMAGE, because the chart runs that image. Set both."
    elif image == f"{chart_folder}/{field(CHART, 'name')}":
        yield f"The chart would replace the image {image}. Append /charts to PUBLISH_CHART."


def errors(tag: str, variables: Mapping[str, str]) -> Iterator[str]:
    yield from version_errors(tag)
    yield from address_errors(variables)
    for variable in FORMS:
        if name := variables.get(variable):
            yield from name_errors(variable, name)
    if chart_folder := variables.get("PUBLISH_CHART"):
        yield from chart_errors(chart_folder, variables.get("PUBLISH_IMAGE", ""))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if found_errors := list(errors(sys.argv[1], os.environ)):
        sys.exit("\n".join([*found_errors, f"{GUIDE} lists the names and their files."]))
