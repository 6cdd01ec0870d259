"""The libraries that the shop's processes need."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

# Libraries of the dependency group `dev` that `trypact-shop` does not depend on.
MISSING = ("aio_pika", "aiormq", "aiosqlite", "asyncpg", "django", "nats", "opentelemetry")
CODE = f"""
import sys
from importlib import import_module

sys.modules.update(dict.fromkeys({MISSING}))
from trypact_shop.runtime.process.endpoints import ENDPOINTS

import_module("trypact_shop.runtime.serve")
for name in ENDPOINTS:
    import_module(f"trypact_shop.participants.{{name}}.process")
for name in ("sandbox", "storefront", "demo"):
    import_module(f"trypact_shop.{{name}}.__main__")
"""


@pytest.mark.soak
@pytest.mark.processes
def test_shop_needs_only_the_libraries_of_its_distribution() -> None:
    process = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True)
    assert process.stderr == ""
    assert process.returncode == 0
