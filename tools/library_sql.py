"""Write the fence's scripts for the libraries: `python tools/library_sql.py [--check]`.

A Go module has no build step, so its copy is committed. The builds for Java and TypeScript package
the same folder.
"""

import argparse
import sys
from pathlib import Path

from trypact.fence._routines import script

FOLDER = Path(__file__).resolve().parent.parent / "sdk" / "go" / "sql"
SCRIPTS = {
    "postgresql.sql": script("postgresql"),
    "mysql.sql": script("mysql"),
    "mysql-plain.sql": script("mysql", "plain"),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only report outdated scripts")
    if not parser.parse_args().check:
        for name, text in SCRIPTS.items():
            (FOLDER / name).write_text(text)
    if {path.name: path.read_text() for path in FOLDER.glob("*.sql")} != SCRIPTS:
        print("outdated: sdk/go/sql; run `make stubs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
