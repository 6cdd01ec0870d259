"""`make reliability`: write docs/reliability.md from the results of `make soak`."""

from tests.system.reliability.page import PAGE, current_figures, save
from tests.system.soak.parts import SUITES
from tests.system.soak.results import Results

if __name__ == "__main__":
    save(current_figures(SUITES, Results()))
    print(f"written to {PAGE}")
