"""Reads the alerting rules and runs promtool."""

import subprocess
from functools import cache
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from tests.support.repository import ROOT
from tests.support.servers.programs import require

FOLDER = ROOT / "deploy/prometheus"
ALERTS = FOLDER / "alerts.yml"


@cache
def rules() -> dict[str, dict[str, Any]]:
    groups = YAML(typ="safe").load(ALERTS.read_text())["groups"]
    return {rule["alert"]: rule for group in groups for rule in group["rules"]}


def promtool(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    (program,) = require("promtool")
    return subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
