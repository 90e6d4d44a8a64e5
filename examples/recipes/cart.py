"""A shopping cart and its order history. Usage: cart.py REDIS_URL HTTP_URL USER add ARTICLE | order | orders"""
import json, sys
from datetime import datetime, timezone
from uuid import uuid4

import requests
from redis import Redis

redis_url, http_url, user, command, *article = sys.argv[1:]
store, cart = Redis.from_url(redis_url, decode_responses=True), f"cart:{user}"
orders = f"{http_url}/types/grouped/buckets/orders/keys"

if command == "add":
    # Both commands are stored atomically, so the cart always has an expiry.
    store.pipeline().sadd(cart, f"{article[0]} {uuid4()}").expire(cart, 30 * 86400).execute()
    print(sorted(line.split()[0] for line in store.smembers(cart)))
elif command == "order":
    lines = sorted(store.smembers(cart)) or sys.exit("the cart is empty")
    key = f"{user}%2F{datetime.now(timezone.utc):%FT%T.%fZ}-{uuid4()}"
    requests.put(f"{orders}/{key}", json=lines).raise_for_status()
    store.srem(cart, *lines)
else:
    page = requests.get(orders, {"prefix": f"{user}/", "reverse": "true", "limit": 50}).json()
    print([[line.split()[0] for line in json.loads(order["value"])] for order in page["items"]])
