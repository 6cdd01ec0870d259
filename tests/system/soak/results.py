"""Keeps the figures of the suites in `build/soak`, so that `make reliability` can reuse them."""

import hashlib
import subprocess
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path

import msgspec

from tests.bench.host_info import describe_host
from tests.support.repository import ROOT
from tests.system.soak.parts import Part
from tests.system.soak.suites import FULL, Extent, Table

# Git's patterns for the code. The steps of a release write to the README and to `docs`, and a log
# of the run may grow in the top folder.
_CODE = ("*/*", "*.toml", ":!docs")


class Result(msgspec.Struct, frozen=True):
    """A suite that has passed at its full extent."""

    table: Table
    # The date, the machine and the commit.
    conditions: str
    code_hash: str
    version: str


def current_version() -> str:
    """Return the version of the working tree."""
    return str(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"])


@dataclass(frozen=True)
class Results:
    """The result of the latest full run of each suite in a clone."""

    repository: Path = ROOT
    # The suites that the maintainer knows to be untouched by the changes since their run.
    untouched: frozenset[str] = frozenset()

    def record(self, name: str, part: Part, extent: Extent) -> None:
        """Run a part, and keep its figures unless it was shortened or the code has changed."""
        path = self._path(name)
        if extent == FULL:
            # An earlier success must not outlast a run that fails or is killed.
            path.unlink(missing_ok=True)
        code_hash = self._code_hash()
        conditions = f"{time.strftime('%Y-%m-%d', time.gmtime())}, {describe_host().describe()}"
        table = part(extent)
        if table is None or extent != FULL:
            return
        print(*table.lines(), sep="\n")
        if code_hash == self._code_hash():
            path.parent.mkdir(parents=True, exist_ok=True)
            result = Result(table, conditions, code_hash, current_version())
            path.write_bytes(msgspec.json.encode(result))

    def current(self, name: str) -> Result | None:
        """Return the result of a suite, if it belongs to the code of the working tree."""
        try:
            result = msgspec.json.decode(self._path(name).read_bytes(), type=Result)
        except FileNotFoundError, msgspec.DecodeError:
            return None
        is_untouched = name in self.untouched and result.version == current_version()
        return result if is_untouched or result.code_hash == self._code_hash() else None

    def _path(self, name: str) -> Path:
        return self.repository / "build/soak" / f"{name}.json"

    def _code_hash(self) -> str:
        """Hash the files themselves, because a commit's hash omits uncommitted changes."""
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *_CODE]
        names = subprocess.check_output(command, cwd=self.repository, text=True).split("\0")
        digest = hashlib.sha256()
        for name in sorted(names):
            if (path := self.repository / name).is_file():
                digest.update(name.encode() + hashlib.sha256(path.read_bytes()).digest())
        return digest.hexdigest()
