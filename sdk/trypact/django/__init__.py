"""The Django integration, with the fence, outbox and inbox tables.

    INSTALLED_APPS += ["trypact.django"]
    MIDDLEWARE += ["trypact.django.TrypactMiddleware"]
    TRYPACT = {"PARTICIPANTS": ["inventory.participant.inventory"]}

The application's label is `trypact`. Django migrates and routes its tables like those of any other
application, and empties them between tests.

`TRYPACT` is checked at startup, and all its keys are optional:

* `PARTICIPANTS`: a list of dotted paths of participants, which each web worker serves over gRPC.
* `COORDINATOR`: the coordinator's HOST:PORT, or several addresses separated by commas. Default:
  TRYPACT_SERVER, or 127.0.0.1:7000.
* `JOURNAL`: the URL of a journal. Each web worker then runs an embedded coordinator, which needs
  the extra `server`. `COORDINATOR` is then the loopback address that the workers share.
* `OUTBOX`: the dotted path of an `Outbox`, whose events each web worker relays.
* `LISTEN`: the address on which the participants listen, such as "0.0.0.0:7100-7115". Default:
  TRYPACT_PARTICIPANT_LISTEN, or a free port on 127.0.0.1.
* `ADVERTISE`: the address at which the coordinator calls the participants. Default:
  TRYPACT_PARTICIPANT_ADVERTISE.
* `SERVE`: False if another process serves the participants.
* `REQUEST_TIMEOUT`: the seconds that each client method may take, including its retries.
* `OBSERVER`: the dotted path of a class that wraps each transaction.

`runserver`, `get_asgi_application` and the hooks in `trypact.contrib.gunicorn` start the
participants in each web worker. `manage.py serve_participant` serves them without a web server.
"""

from typing import TYPE_CHECKING

from trypact._shared.optional_imports import lazy_exports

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
