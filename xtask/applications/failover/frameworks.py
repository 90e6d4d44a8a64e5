"""Counts visits with Python frameworks. Usage: frameworks.py REDIS_URL

crates/node/tests/cluster/recipes/failover.rs describes the input and output.
"""
import sys
from time import monotonic, sleep

import flask
import limits
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from flask_session import Session
from redis import Redis, RedisError

URL, LARGE = sys.argv[1], "x" * 900_000
backends = {"default": "django.core.cache.backends.redis.RedisCache", "django-redis": "django_redis.cache.RedisCache"}
settings.configure(CACHES={name: {"BACKEND": backend, "LOCATION": URL} for name, backend in backends.items()}, SECRET_KEY="k")
store, limiter = Redis.from_url(URL), limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(URL))
django_session = SessionStore()
django_session.create()
app = flask.Flask(__name__)
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=Redis.from_url(URL), SESSION_REFRESH_EACH_REQUEST=False, TESTING=True)
Session(app)
app.get("/")(lambda: str(count(flask.session)))
browser = app.test_client()


def count(state):
    assert state.setdefault("large", LARGE) == LARGE
    state["visits"] = state.get("visits", 0) + 1
    return state["visits"]


def django_sessions():
    session = SessionStore(django_session.session_key)
    visits = count(session)
    session.save()
    # Django treats a session that it cannot read as a new one.
    return visits if session.session_key == django_session.session_key else django_sessions()


def django_redis():
    state = caches["django-redis"].get("state", {})
    visits = count(state)
    caches["django-redis"].set("state", state)
    return visits


def flask_session():
    return int(browser.get("/").text)


def redis_py_lock():
    with store.lock("lock", timeout=3, blocking_timeout=10):
        return store.incr("locked")


def fixed_window():
    limit = limits.parse("1000/hour")
    limiter.hit(limit, "user")
    return 1000 - limiter.get_window_stats(limit, "user").remaining


def retry(visit):
    deadline = monotonic() + 60
    while True:
        try:
            return visit()
        except RedisError:
            if monotonic() > deadline:
                raise
            sleep(0.1)


for expected, _ in enumerate(sys.stdin, 1):
    for visit in django_sessions, django_redis, flask_session, redis_py_lock, fixed_window:
        # A visit that was retried can count twice.
        assert retry(visit) >= expected, visit.__name__
    print("ok", flush=True)
