"""The Django project around the code of the guide."""

import json
import os

DATABASES = {"default": {**json.loads(os.environ["DATABASE"]), "ATOMIC_REQUESTS": True}}
INSTALLED_APPS = ["django.contrib.staticfiles", "trypact.django", "shop"]
MIDDLEWARE = ["faults.middleware", "trypact.django.TrypactMiddleware"]
TRYPACT = {"PARTICIPANTS": ["shop.urls.shop"]}
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
ALLOWED_HOSTS = ["127.0.0.1", "testserver"]
SECRET_KEY = "test"
STATIC_URL = STATIC_ROOT = "static/"
