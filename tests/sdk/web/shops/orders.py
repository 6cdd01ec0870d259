"""The parts that the order services of all frameworks share."""

import multiprocessing
import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import trypact

NAME = os.environ["NAME"]
URL = os.environ["DATABASE_URL"].replace("postgresql:", "postgresql+psycopg:")
# A test takes this lock to hold a request before its transaction.
GATE = "SELECT pg_advisory_xact_lock_shared(85)"
INSERT = "INSERT INTO effects VALUES (%s, %s)"


def participant_with(fence: Any, write: Callable[..., Any]) -> trypact.Participant[Any]:
    participant = trypact.Participant(NAME, fence=fence)
    participant.tcc("hold", handler=SimpleNamespace(try_=write, confirm=write, cancel=write))
    return participant


def branches(verb: str) -> list[trypact.Branch]:
    return [trypact.tcc(f"{NAME}.{verb}")]


def run_child() -> str:
    child = multiprocessing.get_context("fork").Process()
    child.start()
    child.join()
    return str(child.exitcode)
