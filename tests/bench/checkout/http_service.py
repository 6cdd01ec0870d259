"""The stock or the wallet as a web service, which takes an amount in one write.

python -m tests.bench.checkout.http_service DATABASE_URL PORT
"""

import sys

from fastapi import FastAPI, HTTPException

from tests.bench.checkout.shop import Amount, change_account, engine_of, serve

url, port = sys.argv[1:]
app = FastAPI()
engine = engine_of(url)


@app.put("/{verb}")
def change(verb: str, amount: Amount, idempotency_key: str = "") -> None:
    if not change_account(engine, verb, amount, idempotency_key):
        raise HTTPException(409, "refused")


serve(app, port)
