"""Starts the service with the recipes of a library."""

from tests.sdk.languages import builds, wallet
from tests.support.language_services import Service


def start_recipes(library: str, server: str, url: str) -> Service:
    """Build and start the service of "go", "java" or "typescript", without a coordinator."""
    if library == "go":
        return Service(builds.go_recipes_command(), url)
    if library == "java":
        return Service(wallet.recipes_command(wallet.jdbc_url(server, url)), url)
    return builds.start_typescript_recipes(url, "http://127.0.0.1:1")
