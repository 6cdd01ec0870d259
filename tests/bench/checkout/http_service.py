"""The stock or the wallet as a web service, which takes an amount in one write.

python -m tests.bench.checkout.http_service DATABASE_URL PORT
"""

import sys
from dataclasses import asdict

from fastapi import FastAPI, HTTPException
from sqlalchemy import text

from tests.bench.checkout.shop import GIVE_BACK, TAKE, Amount, engine_of, serve
from tests.bench.peers.saga import RECORD_KEY

url, port = sys.argv[1:]
app = FastAPI()
engine = engine_of(url)


@app.put("/{verb}")
def change(verb: str, amount: Amount, idempotency_key: str = "") -> None:
    with engine.begin() as db:
        if (
            idempotency_key
            and not db.exec_driver_sql(f"{RECORD_KEY} RETURNING 1", (idempotency_key,)).scalar()
        ):
            return
        if not db.execute(text(TAKE if verb == "take" else GIVE_BACK), asdict(amount)).rowcount:
            raise HTTPException(409, "refused")


serve(app, port)
