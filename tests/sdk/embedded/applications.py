"""The shop for real web servers: `fastapi_app` and `flask_app` are factories.

Django uses this module as its settings, and `django_urls` as its views.
"""

import json
import os
from typing import Any

import pymysql
from trypact.fence import SqlAlchemyFence
from trypact.outbox import Outbox

from tests.sdk.embedded import shop

RELEASE = os.environ["RELEASE"]
RATE = float(os.environ.get("RATE", "0"))
PROVIDER = shop.engine_of(os.environ["PROVIDER_URL"])

# Django imports mysqlclient; PyMySQL has the same interface.
pymysql.install_as_MySQLdb()
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "tests.sdk.embedded.django_urls"
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
INSTALLED_APPS = ["trypact.django"]
MIDDLEWARE = ["trypact.django.TrypactMiddleware"]
TRYPACT = {
    "PARTICIPANTS": [f"{ROOT_URLCONF}.seller", f"{ROOT_URLCONF}.payments"],
    "JOURNAL": os.environ["JOURNAL_URL"],
    "OUTBOX": f"{ROOT_URLCONF}.outbox",
}


def _arguments() -> dict[str, Any]:
    fence, outbox = SqlAlchemyFence(shop.engine_of(os.environ["DATABASE_URL"])), Outbox()
    participants = shop.participants(fence, outbox, PROVIDER, RELEASE, RATE)
    return {"participants": participants, "journal": os.environ["JOURNAL_URL"], "outbox": outbox}


def fastapi_app() -> Any:
    from fastapi import FastAPI
    from trypact.contrib.fastapi import Trypact

    app = FastAPI()
    pact = Trypact(app, **_arguments())

    @app.post("/{verb}/{xid}")
    def view(verb: str, xid: str) -> str:
        return shop.serve(pact.sync_client, verb, xid)

    return app


def flask_app() -> Any:
    from flask import Flask
    from trypact.contrib.flask import Trypact

    app = Flask(__name__)
    pact = Trypact(app, **_arguments())
    app.post("/<verb>/<xid>")(lambda verb, xid: shop.serve(pact.client, verb, xid))
    return app
