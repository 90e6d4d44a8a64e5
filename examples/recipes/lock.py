"""Adds 1 to a number in a file, under a lock. Usage: lock.py REDIS_URL FILE"""
import sys
from pathlib import Path

from redis import Redis

store, file = Redis.from_url(sys.argv[1]), Path(sys.argv[2])

# The timeout releases the lock of a client that has crashed.
with store.lock(f"lock:{file}", timeout=30):
    file.write_text(f"{int(file.read_text()) + 1}\n")
