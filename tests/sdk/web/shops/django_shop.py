"""An order service on Django, whose participant's module imports the client."""

from typing import Any

from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path
from trypact.django import async_client, client
from trypact.fence import DjangoFence

from tests.sdk.web.shops.orders import GATE, INSERT, branches, participant_with


def write(call: Any, _: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(INSERT, (call.xid, str(call.operation)))


def order(request: HttpRequest, verb: str, xid: str) -> HttpResponse:
    def save(tx: object, _: object) -> None:
        with connection.cursor() as cursor:
            cursor.execute(INSERT, (xid, "order"))

    with connection.cursor() as cursor:
        cursor.execute(GATE)
    client.execute("order", branches(verb), xid=xid, store=save)
    return HttpResponse()


async def misspelt(request: HttpRequest, xid: str) -> None:
    await async_client.execute("order", branches("misspelt"), xid=xid)


shop = participant_with(DjangoFence(), write)
urlpatterns = [path("misspelt/<xid>", misspelt), path("<verb>/<xid>", order)]
