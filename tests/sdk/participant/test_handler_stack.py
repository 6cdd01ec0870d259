"""ARCHITECTURE.md names the frames of a handler's stack."""

import inspect
import re
from pathlib import Path

import trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment

SDK = Path(trypact.__file__).parent
ARCHITECTURE = Path(__file__).parents[3] / "ARCHITECTURE.md"


async def test_architecture_lists_each_frame_above_a_handler(tmp_path: Path) -> None:
    engine = sqlite_engine(f"sqlite:///{tmp_path}/stock.db")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    stock = trypact.Participant("stock", fence=fence)

    @stock.saga("take", compensation=False)
    class Take:
        def try_(self, call, session) -> list[str]:
            codes = [each.frame.f_code for each in reversed(inspect.stack(context=0))]
            ours = [code for code in codes if Path(code.co_filename).is_relative_to(SDK)]
            return [code.co_qualname.rpartition("<locals>.")[2] for code in ours]

    async with Environment([stock], probes=False) as environment:
        outcome = await environment.execute("order", [trypact.saga("stock.take", pivot=True)])
    engine.dispose()

    row = r"^\| (?:schedule|claim to commit|invoke) \| `(.+?)` \|"
    assert outcome.result("take") == re.findall(row, ARCHITECTURE.read_text(), re.MULTILINE)
