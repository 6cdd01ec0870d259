"""The integration for Django, with the tables of the fence, the outbox and the inbox.

    INSTALLED_APPS += ["trypact.django"]
    MIDDLEWARE += ["trypact.django.TrypactMiddleware"]
    TRYPACT = {"PARTICIPANTS": ["inventory.participant.inventory"]}

The application's label is `trypact`. Django migrates and routes its tables like those of any other
application, and empties them between tests.

The keys of `TRYPACT` are the keyword arguments of `trypact.contrib.fastapi.Trypact` in upper case.
`PARTICIPANTS` has the dotted paths of participants, and `OBSERVER` the dotted path of a class.

`runserver`, `get_asgi_application` and the hooks in `trypact.contrib.gunicorn` start the
participants in each web worker. `manage.py serve_participant` serves them without a web server.
"""

from typing import TYPE_CHECKING

from trypact._optional_imports import lazy_exports

if TYPE_CHECKING:
    from trypact.django._joining import joins
    from trypact.django._middleware import TrypactMiddleware
    from trypact.django._service import async_client, client
    from trypact.django._serving import get_asgi_application, start_serving, stop_serving

__all__ = [
    "TrypactMiddleware",
    "async_client",
    "client",
    "get_asgi_application",
    "joins",
    "start_serving",
    "stop_serving",
]
__dir__ = __all__.copy

__getattr__ = lazy_exports(
    __name__,
    {
        "_joining": ["joins"],
        "_middleware": ["TrypactMiddleware"],
        "_service": ["async_client", "client"],
        "_serving": ["get_asgi_application", "start_serving", "stop_serving"],
    },
)
