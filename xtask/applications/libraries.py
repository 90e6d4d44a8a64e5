"""Runs Python libraries from concurrent clients, and prints the results. Usage: libraries.py HOST:PORT..."""
import sys
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import limits
from django.conf import settings
from django.core.cache import caches
from redis import Redis
from redis.exceptions import LockNotOwnedError

URLS = [f"redis://{address}/0" for address in sys.argv[1:]]
CLIENTS, ROUNDS, RUN = 6, 25, uuid4().hex
settings.configure(CACHES={url: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url} for url in URLS})


def concurrently(connect, request):
    """Sends ROUNDS requests from each client, and returns all results. The clients are spread over the servers."""
    def client(number):
        connection = connect(URLS[number % len(URLS)])
        return [request(connection) for _ in range(ROUNDS)]

    with ThreadPoolExecutor(CLIENTS) as pool:
        return [result for results in pool.map(client, range(CLIENTS)) for result in results]


def redis_py_lock():
    name, count = f"{RUN}:lock", f"{RUN}:count"

    def increment(store):
        with store.lock(name, timeout=60, sleep=0.005, blocking_timeout=60) as lock:
            store.set(count, int(store.get(count) or 0) + 1)
            lock.extend(10)
            lock.reacquire()

    concurrently(Redis.from_url, increment)
    first, last = Redis.from_url(URLS[0]), Redis.from_url(URLS[-1])
    print("redis-py Lock: count", int(last.get(count)))
    former, current = first.lock(name, timeout=60), last.lock(name, timeout=60)
    former.acquire()
    first.delete(name)  # As if the lock had expired.
    current.acquire()
    try:
        former.release()
    except LockNotOwnedError:
        print("redis-py Lock: a former holder cannot release it, still owned:", current.owned())


def django_redis():
    views, count = f"{RUN}:views", f"{RUN}:guarded"
    caches[URLS[0]].set_many({views: 0, count: 0})
    replies = concurrently(caches.__getitem__, lambda cache: cache.incr(views))
    print("django-redis incr: count", caches[URLS[-1]].get(views), "distinct replies", len(set(replies)))

    def increment(cache):
        with cache.lock(f"{RUN}:guard", timeout=60, sleep=0.005, blocking_timeout=60):
            cache.set(count, cache.get(count) + 1)

    concurrently(caches.__getitem__, increment)
    print("django-redis lock: count", caches[URLS[-1]].get(count))


def fixed_window():
    def connect(url):
        return limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url))

    limit = limits.parse("40/hour")
    allowed = concurrently(connect, lambda limiter: limiter.hit(limit, RUN))
    limiter = connect(URLS[-1])
    remaining = limiter.get_window_stats(limit, RUN).remaining
    limiter.clear(limit, RUN)
    print("limits: allowed", sum(allowed), "remaining", remaining, "after clear", connect(URLS[0]).hit(limit, RUN))


redis_py_lock()
django_redis()
fixed_window()
