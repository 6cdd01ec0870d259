"""The objects that all pages use."""

from dataclasses import dataclass

from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.bulk_jobs import BulkJobs
from trypact_coordinator.console.guard import FormToken
from trypact_coordinator.console.rendering import Renderer
from trypact_coordinator.console.sessions import Sessions
from trypact_coordinator.console.submissions import Submissions


@dataclass(frozen=True)
class Site:
    """The console of one coordinator."""

    api: AdminApi
    renderer: Renderer
    form_token: FormToken
    sessions: Sessions
    bulk_jobs: BulkJobs
    submissions: Submissions
    # The name in the timeline for commands from this console.
    user: str
