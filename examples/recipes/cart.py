"""A cart: a hash with a count for each article. Usage: cart.py REDIS_URL USER ARTICLE COUNT"""
import sys

from redis import Redis

url, user, article, count = sys.argv[1:]
store, cart = Redis.from_url(url, decode_responses=True), f"cart:{user}"

# What was ordered twice is not taken from what is added now.
count = int(count) - min(int(store.hget(cart, article) or 0), 0)
# One write for both commands, so no cart is ever without its deadline.
store.pipeline().hincrby(cart, article, count).expire(cart, 30 * 86400).execute()
print({article: int(count) for article, count in store.hgetall(cart).items() if int(count) > 0})
