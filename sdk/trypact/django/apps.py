"""The configuration of the Django application."""

from django.apps import AppConfig


class TrypactConfig(AppConfig):
    """Sets the label, which would otherwise be `django`."""

    name = "trypact.django"
    label = "trypact"
    verbose_name = "trypact"
