"""The tests of the conformance suite that every journal must pass."""

import pytest
from trypact_coordinator.journal_conformance.attachments import *  # noqa: F403
from trypact_coordinator.journal_conformance.audit import *  # noqa: F403
from trypact_coordinator.journal_conformance.backlog import *  # noqa: F403
from trypact_coordinator.journal_conformance.contract import *  # noqa: F403
from trypact_coordinator.journal_conformance.find import *  # noqa: F403
from trypact_coordinator.journal_conformance.group_commit import *  # noqa: F403
from trypact_coordinator.journal_conformance.search import *  # noqa: F403

pytestmark = pytest.mark.one_case
