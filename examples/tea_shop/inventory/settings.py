"""The settings of the inventory service."""

import os

INSTALLED_APPS = ["inventory", "trypact.django"]
TRYPACT = {"PARTICIPANTS": ["inventory.participant.inventory"]}

# PostgreSQL's driver takes the server and the user from PGHOST and its other variables.
if name := os.environ.get("INVENTORY_DATABASE"):
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": name}}
else:
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "inventory.db"}}

ALLOWED_HOSTS = ["127.0.0.1"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
ROOT_URLCONF = "inventory.urls"
