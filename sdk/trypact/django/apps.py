"""The configuration of the Django application."""

from django.apps import AppConfig
from django.conf import settings


class TrypactConfig(AppConfig):
    """Sets the label, which would otherwise be `django`, and reads the setting `TRYPACT`."""

    name = "trypact.django"
    label = "trypact"
    verbose_name = "trypact"

    def ready(self) -> None:
        """Check the setting and import the participants, without serving them."""
        if hasattr(settings, "TRYPACT"):
            from trypact.django._service import import_participants
            from trypact.django._serving import add_server_hooks

            import_participants()
            add_server_hooks()
