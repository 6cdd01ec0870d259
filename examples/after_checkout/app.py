"""A shop whose orders are changed, shipped and returned, and which sells a subscription.

docs/how-to/after-the-checkout.md explains the program, and shows how to run it.
"""

from typing import Annotated

import checkout
import refunds
import shipments
import status
import subscriptions
from fastapi import Body, FastAPI
from payments import AUTHORIZE
from service import client, pact

app = FastAPI()
pact.init_app(app)
for job in (checkout, refunds, shipments, status, subscriptions):
    app.include_router(job.router)


@app.post("/webhook", status_code=204)
def webhook(event: Annotated[str, Body()], subject: Annotated[str, Body()]) -> None:
    match event:
        case "payment.changed":
            client.wake(subject, AUTHORIZE)
        case "refund.failed":
            refunds.on_failed_refund(subject)
