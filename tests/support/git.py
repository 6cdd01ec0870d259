"""Runs git in a temporary repository."""

import subprocess
from pathlib import Path


def git(repository: Path, *arguments: str) -> str:
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
    command = ["git", *identity, *arguments]
    ran = subprocess.run(command, cwd=repository, check=True, capture_output=True, text=True)
    return ran.stdout.strip()
