"""Login sessions in Django's Redis cache. Usage: django_sessions.py PORT REDIS_URL"""
import sys

from django.conf import settings
from django.core.management import execute_from_command_line
from django.http import HttpResponse
from django.urls import path

settings.configure(
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[2]}},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["localhost"],
    SECRET_KEY="replace with a random secret",
)


def who(request):
    return HttpResponse(request.session.get("user", "nobody") + "\n", content_type="text/plain")


def log_in(request, user):
    # Change the session ID to prevent session fixation.
    request.session.cycle_key()
    request.session["user"] = user
    return who(request)


def log_out(request):
    request.session.flush()
    return who(request)


urlpatterns = [path("", who), path("login/<user>", log_in), path("logout", log_out)]
execute_from_command_line(["django", "runserver", "--noreload", sys.argv[1]])
