"""A counter of views. Usage: views.py REDIS_URL PAGE [collect]"""
import sys

from redis import Redis

store, key = Redis.from_url(sys.argv[1]), f"views:{sys.argv[2]}"

if sys.argv[3:] == ["collect"]:
    # This takes away what it has read. Views that it has not heard of stay for the next time.
    print(int(store.getset(key, 0) or 0), "collected")
else:
    print(store.incr(key))
