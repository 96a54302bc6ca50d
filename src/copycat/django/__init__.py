"""A cache backend, a session engine and mutually exclusive management commands for Django.

INSTALLED_APPS = [..., "copycat.django"]  # enables system checks for these settings
CACHES = {"default": {"BACKEND": "copycat.django.Cache", "LOCATION": "/srv/shop/data"}}
SESSION_ENGINE = "copycat.django"
"""

import django

from copycat.django.apps import LockedCommand
from copycat.django.cache import Cache
from copycat.django.sessions import SessionStore
from copycat.plugins import check_framework

__all__ = ["Cache", "LockedCommand", "SessionStore"]

check_framework(django, "5.2")
