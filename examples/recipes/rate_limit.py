"""At most three requests a minute. Usage: rate_limit.py REDIS_URL USER"""
import sys

from redis import Redis

store, key = Redis.from_url(sys.argv[1]), f"limit:{sys.argv[2]}"

# The first request of a minute sets the deadline.
count, _ = store.pipeline().incr(key).expire(key, 60, nx=True).execute()
print("allowed" if count <= 3 else "refused")
