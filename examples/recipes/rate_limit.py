"""A rate limiter that allows three requests per minute. Usage: rate_limit.py REDIS_URL USER"""
import sys

from redis import Redis

store, key = Redis.from_url(sys.argv[1]), f"limit:{sys.argv[2]}"

# The first request of each window sets the expiry.
count, _ = store.pipeline().incr(key).expire(key, 60, nx=True).execute()
print("allowed" if count <= 3 else "refused")
