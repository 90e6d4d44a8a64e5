"""Runs Python libraries from concurrent clients, and prints the results. Usage: libraries.py HOST:PORT..."""
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import limits
from django.conf import settings
from django.core.cache import BaseCache, caches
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


def django_redis_smove() -> None:
    waiting, claimed = f"{RUN}:waiting", f"{RUN}:claimed"
    caches[URLS[0]].sadd(waiting, *range(ROUNDS))

    def connect(url: str) -> tuple[BaseCache, Iterator[int]]:
        return caches[url], iter(range(ROUNDS))

    moved = concurrently(connect, lambda client: client[0].smove(waiting, claimed, next(client[1])))
    cache = caches[URLS[-1]]
    print("django-redis smove: moved", sum(moved), "waiting", cache.scard(waiting), "claimed", cache.scard(claimed))


def sliding_window() -> None:
    def connect(url: str) -> limits.strategies.RateLimiter:
        return limits.strategies.SlidingWindowCounterRateLimiter(limits.storage.storage_from_string(url))

    allowed = concurrently(connect, lambda limiter: limiter.hit(limits.parse("40/hour"), RUN, "sliding"))
    print("limits, sliding window counter: allowed", sum(allowed))


def limiter_on_two_keys() -> None:
    """Counts a request for its user and for all users, unless either limit is reached."""
    script = """
        for i, key in ipairs(KEYS) do
            if tonumber(redis.call('GET', key) or 0) >= tonumber(ARGV[i]) then return 0 end
        end
        for _, key in ipairs(KEYS) do
            redis.call('INCR', key)
            redis.call('EXPIRE', key, 3600, 'NX')
        end
        return 1"""

    def connect(url: str) -> Callable[[], int]:
        keys = [f"{RUN}:user:{uuid4().hex}", f"{RUN}:all"]
        return partial(Redis.from_url(url).register_script(script), keys, [10, 40])

    allowed = concurrently(connect, lambda hit: hit())
    print("limiter on two keys: allowed", sum(allowed), "count", int(Redis.from_url(URLS[-1]).get(f"{RUN}:all")))


redis_py_lock()
django_redis()
django_redis_smove()
fixed_window()
sliding_window()
limiter_on_two_keys()
