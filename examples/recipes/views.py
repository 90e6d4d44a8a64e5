"""A page view counter. Usage: views.py REDIS_URL PAGE [collect]"""
import sys

from redis import Redis

store, key = Redis.from_url(sys.argv[1]), f"views:{sys.argv[2]}"

if sys.argv[3:] == ["collect"]:
    # GETSET subtracts the value that it read, so concurrent increments remain for the next collection.
    print(int(store.getset(key, 0) or 0), "collected")
else:
    print(store.incr(key))
