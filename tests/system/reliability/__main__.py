"""`make reliability`: write docs/reliability.md from the results of `make soak`."""

import argparse

from tests.system.reliability.page import PAGE, current_figures, save
from tests.system.soak.parts import SUITES
from tests.system.soak.results import Results

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="make reliability", description=__doc__)
    parser.add_argument(
        "--untouched",
        nargs="+",
        default=(),
        choices=SUITES,
        help="suites whose last result still holds although the code has changed",
    )
    untouched = frozenset(parser.parse_args().untouched)
    save(current_figures(SUITES, Results(untouched=untouched)))
    print(f"written to {PAGE}")
