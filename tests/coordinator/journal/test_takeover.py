"""The tests of the conformance suite that need a server."""

import pytest
from trypact_coordinator.journal_conformance.takeover import *  # noqa: F403

from tests.coordinator.journal.cases import SERVERS

pytestmark = [pytest.mark.long, pytest.mark.parametrize("opener", SERVERS, indirect=True)]
