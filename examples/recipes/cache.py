"""A cache in front of a database. Usage: cache.py REDIS_URL ARTICLE [NEW_PRICE]"""
import sqlite3
import sys

from redis import Redis

cache, article = Redis.from_url(sys.argv[1]), sys.argv[2]
database = sqlite3.connect("prices.db", isolation_level=None)
database.execute("create table if not exists prices (article text primary key, price integer)")
key = f"price:{article}"

if sys.argv[3:]:
    database.execute("replace into prices values (?, ?)", (article, sys.argv[3]))
    cache.delete(key)
elif price := cache.get(key):
    print(int(price), "from the cache")
else:
    (price,) = database.execute("select price from prices where article = ?", (article,)).fetchone()
    # The TTL limits how long a stale price remains if a slow reader caches it after the delete.
    cache.set(key, price, ex=300)
    print(price, "from the database")
