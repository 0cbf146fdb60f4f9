"""The settings of the Django recipe. `shop` has what the recipe asks its reader to have."""

import os

from psycopg.conninfo import conninfo_to_dict

url = conninfo_to_dict(os.environ["DATABASE_URL"])
name = url.pop("dbname")
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": url, "CONN_MAX_AGE": 60}}
INSTALLED_APPS = ["shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
