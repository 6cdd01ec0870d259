"""The decorator with which a view of Django joins its caller's transaction."""

from collections.abc import Sequence
from typing import Any

from django.http import HttpResponseBase

from trypact._client.propagation import Metadata
from trypact._web.joining import Joins
from trypact.django._service import service


def _request_headers(arguments: Sequence[Any]) -> Metadata:
    # A method has `self` first, and a library may pass a proxy instead of an HttpRequest.
    for argument in arguments:
        if hasattr(argument, "META"):
            return list(argument.headers.items())
    raise TypeError(
        "joins found no request among the arguments; decorate a view, or a method such as `post`"
    )


def _response_status(result: Any, _arguments: Sequence[Any]) -> int | None:
    return result.status_code if isinstance(result, HttpResponseBase) else None


joins = Joins(service, _request_headers, _response_status)
"""A decorator that runs a view in its caller's transaction: `@joins`, or `@joins(requires=[...])`.

A parameter named `tx` receives the joined transaction. The call fails if the view raises an
exception or returns a status of 400 or more. A request without a transaction raises NoTransaction.
"""
