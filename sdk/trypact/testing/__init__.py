"""Tools to test participants: a coordinator on virtual time, a conformance suite, a simulator.

Needs the extra `testing`.

    >>> from trypact.testing import Environment, assert_atomic
    >>> async with Environment([inventory]) as env:
    ...     _ = await env.execute("order", [tcc("inventory.reserve", {"pieces": 1})])
    ...     await assert_atomic(env)
"""

from trypact._shared.optional_imports import requires_extra

with requires_extra("trypact.testing", "testing"):
    from trypact._shared.testing.report import CaseResult, CaseStatus, NotConformant, Report
    from trypact.testing._atomicity import NotAtomic, assert_atomic
    from trypact.testing._conformance import conformance
    from trypact.testing._environment import Environment
    from trypact.testing._faults import Script
    from trypact.testing._redirection import XidReused
    from trypact.testing._simulation import SimulationFailed, SimulationResult, simulate
    from trypact.testing._stand_ins import StandIn
    from trypact.testing._sync_environment import SyncEnvironment
    from trypact.testing._virtual_time import HandlerTimeout

__all__ = [
    "CaseResult",
    "CaseStatus",
    "Environment",
    "HandlerTimeout",
    "NotAtomic",
    "NotConformant",
    "Report",
    "Script",
    "SimulationFailed",
    "SimulationResult",
    "StandIn",
    "SyncEnvironment",
    "XidReused",
    "assert_atomic",
    "conformance",
    "simulate",
]
