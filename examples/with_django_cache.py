"""Django with its cache and its sessions in a directory, which all workers share:

gunicorn --workers 4 with_django_cache:application
"""

from pathlib import Path

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

DATA = Path(__file__).resolve().parent / "data"  # in production, a fixed path that outlasts deployments

settings.configure(  # yours are in settings.py
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    INSTALLED_APPS=["copycat.django"],  # checks the next two
    CACHES={"default": {"BACKEND": "copycat.django.Cache", "LOCATION": DATA}},
    SESSION_ENGINE="copycat.django",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    LOGGING={  # without DEBUG, Django does not print why a request failed
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"console": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["console"]},
    },
)


def home(request: HttpRequest) -> HttpResponse:
    cache.add("visits", 0, timeout=None)
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(f"{request.session['visits']} of {cache.incr('visits')} visits are yours\n")


urlpatterns = [path("", home)]
application = get_wsgi_application()
