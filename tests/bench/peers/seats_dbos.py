"""A checkout that is paid later, as a workflow of DBOS. test_open_orders.py runs a copy of it."""

import os
import sqlite3
from contextlib import closing

from dbos import DBOS, SetWorkflowID
from fastapi import FastAPI

CATCHES_EXCEPTIONS = "CATCHES_EXCEPTIONS" in os.environ


def execute(statement: str, *values: object) -> None:
    with closing(sqlite3.connect("seats.db", timeout=30, autocommit=True)) as db:
        db.execute(statement, values)


@DBOS.step()
def set_seat(seat: int, state: str) -> None:
    execute("UPDATE seats SET state = ? WHERE seat = ?", state, seat)


@DBOS.step()
def store(seat: int, buyer: str, note: str) -> None:
    execute("REPLACE INTO orders VALUES (?, ?, ?)", seat, buyer, note)


@DBOS.workflow()
def checkout(seat: int, buyer: str) -> None:
    set_seat(seat, "held")
    try:
        store(seat, buyer, "Thank you")
    except sqlite3.Error:
        if CATCHES_EXCEPTIONS:
            set_seat(seat, "free")
        raise
    is_paid = DBOS.recv(timeout_seconds=1800)
    set_seat(seat, "sold" if is_paid else "free")


DBOS(
    config={
        "name": "seats",
        "system_database_url": "sqlite:///dbos.db",
        "application_version": os.environ.get("FIXED_VERSION"),
    }
)
DBOS.launch()
app = FastAPI()


@app.put("/orders/{seat}")
def place(seat: int, buyer: str) -> None:
    with SetWorkflowID(f"order-{seat}"):
        DBOS.start_workflow(checkout, seat, buyer)


@app.post("/orders/{seat}/payment")
def pay(seat: int) -> None:
    DBOS.send(f"order-{seat}", True)


@app.get("/orders/{seat}")
def has_ended(seat: int) -> bool:
    status = DBOS.get_workflow_status(f"order-{seat}")
    return status is not None and status.status in ("SUCCESS", "ERROR")
