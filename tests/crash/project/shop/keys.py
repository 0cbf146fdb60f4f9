"""A module that a handler imports only when it first runs."""

import os

PREFIX = os.environ.get("SHOP_PREFIX", "order")
