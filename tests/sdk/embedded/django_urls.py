"""The participants and the views of the shop on Django."""

from django.http import HttpResponse
from django.urls import path
from trypact.django import client
from trypact.fence import DjangoFence
from trypact.outbox import Outbox

from tests.sdk.embedded import shop
from tests.sdk.embedded.applications import PROVIDER, RELEASE

outbox = Outbox()
seller, payments = shop.participants(DjangoFence(), outbox, PROVIDER, RELEASE)
urlpatterns = [
    path("<verb>/<xid>", lambda _, verb, xid: HttpResponse(shop.serve(client, verb, xid)))
]
