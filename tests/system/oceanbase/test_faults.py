"""Orders on three coordinators stay atomic under faults, with the journal on OceanBase's engine."""

import random
from pathlib import Path

import pytest
from trypact_coordinator.journal import maintenance

from tests.system.cluster.database import DATABASES
from tests.system.cluster.run import running_orders

pytestmark = [pytest.mark.soak, pytest.mark.oceanbase, pytest.mark.namespaces]

FAULTS = (
    "coordinator killed",
    "replies of the database lost",
    "coordinator killed",
    "database killed and restarted",
    "coordinator paused beyond its lease",
    "database connections closed",
    "coordinator killed",
)


@pytest.mark.timeout(900)
async def test_orders_are_atomic_under_faults_of_oceanbase(tmp_path: Path) -> None:
    oceanbase = DATABASES["oceanbase"]
    async with running_orders(tmp_path, random.Random(1), new_database=oceanbase) as faults:
        for name in FAULTS:
            print(name, await faults.inject(name))
        assert (await maintenance.verify(faults.database.url)).problems == ()
    print(len(faults.orders.seconds), "orders")
