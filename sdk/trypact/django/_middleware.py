"""Turns the errors of transactions into responses."""

from collections.abc import Callable

from asgiref.sync import iscoroutinefunction
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest, JsonResponse
from django.utils.deprecation import MiddlewareMixin

from trypact.contrib.http import status_of
from trypact.django._serving import warn_without_lifespan
from trypact.errors import TrypactError


class TrypactMiddleware(MiddlewareMixin):
    """Turns a view's TrypactError into a JSON response with the body `{"error": ...}`.

    `trypact.contrib.http.status_of` chooses the status, such as 409 for a refusal and 503 for an
    unknown outcome. A middleware that follows this one in `MIDDLEWARE` receives the error first.

    Args:
        get_response: the next middleware or the view, which Django passes.

    Raises:
        ImproperlyConfigured: `TRYPACT` has `PARTICIPANTS`, but `trypact.django` is not in
            `INSTALLED_APPS`.
    """

    def __init__(self, get_response: Callable[[HttpRequest], object]) -> None:
        super().__init__(get_response)
        has_participants = "PARTICIPANTS" in getattr(settings, "TRYPACT", {})
        if has_participants and not apps.is_installed("trypact.django"):
            raise ImproperlyConfigured(
                "TRYPACT['PARTICIPANTS'] requires trypact.django in INSTALLED_APPS"
            )
        if iscoroutinefunction(get_response):
            warn_without_lifespan()

    def process_exception(self, request: HttpRequest, exception: Exception) -> JsonResponse | None:
        """Return the response for a TrypactError, and None for other exceptions."""
        if not isinstance(exception, TrypactError):
            return None
        status, detail, headers = status_of(exception)
        return JsonResponse({"error": detail}, status=status, headers=headers)
