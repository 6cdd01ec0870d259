"""Settings for production, with a pool that two waiting requests exhaust."""

import json
import os

SECRET_KEY = "test"
DEBUG = False
ALLOWED_HOSTS = ["shop.example"]
ROOT_URLCONF = "tests.sdk.web.shops.django_shop"
STATIC_URL = "static/"
DATABASES = {
    "default": {
        **json.loads(os.environ["DATABASE"]),
        "CONN_MAX_AGE": 0,
        "OPTIONS": {"pool": {"min_size": 1, "max_size": 2}},
    }
}

INSTALLED_APPS = ["django.contrib.staticfiles", "trypact.django"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware", "trypact.django.TrypactMiddleware"]
TRYPACT = {"PARTICIPANTS": [f"{ROOT_URLCONF}.shop"], **json.loads(os.environ.get("SETTING", "{}"))}
