"""Run the tests and suites that are too long for CI: `make soak [PART=NAME]`."""

import argparse
import sys

from tests.system.soak.parts import PARTS
from tests.system.soak.results import Results
from tests.system.soak.runner import run_parts
from tests.system.soak.suites import DRY_RUN, FULL


def main() -> int:
    names = ", ".join(PARTS)
    parser = argparse.ArgumentParser(prog="make soak", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"by default all of: {names}")
    parser.add_argument(
        "--dry-run",
        action="store_true",
        help="only check that the tests have their programs, and shorten all other parts",
    )
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.parts if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]!r}; the parts are {names}")
    parts = {name: PARTS[name] for name in arguments.parts or PARTS}
    return 0 if run_parts(parts, Results(), DRY_RUN if arguments.dry_run else FULL) else 1


if __name__ == "__main__":
    sys.exit(main())
