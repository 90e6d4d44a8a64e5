"""Contends for redis-py locks, and checks that no two clients hold one at a time. Usage: strict_lock.py HOST:PORT...

For each line of input, prints how often each lock has been granted. At the end of the input, checks the history.
"""
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from time import monotonic, sleep

from redis import Redis, RedisError

ADDRESSES, CLIENTS_PER_NODE, LEASE = sys.argv[1:], 3, 4.0
# The servers measure a lease in whole milliseconds of the wall clock, which may be slewed.
MARGIN = 0.05
# For each lock, the periods in which a client certainly held it.
periods = {f"lock:{number}": [] for number in range(4)}
stopped = Event()


def client(address):
    store = Redis.from_url(f"redis://{address}/0", socket_timeout=2)
    while not stopped.wait(random.uniform(0, 0.05)):
        name = random.choice(list(periods))
        lock, asked_at = store.lock(name, timeout=LEASE), monotonic()
        try:
            if lock.acquire(blocking=False):
                granted_at = monotonic()
                # Some clients hold the lock throughout a failover, and some until it has expired.
                sleep(random.uniform(1, LEASE + 1) if random.random() < 0.05 else 0.02)
                # The lease cannot have started before the request was sent.
                until = min(monotonic(), asked_at + LEASE - MARGIN)
                if granted_at < until:
                    periods[name].append((granted_at, until, address))
                lock.release()
        except RedisError:
            pass  # If the lock was granted or not released, it expires.


with ThreadPoolExecutor(len(ADDRESSES) * CLIENTS_PER_NODE) as pool:
    clients = pool.map(client, ADDRESSES * CLIENTS_PER_NODE)
    for _ in sys.stdin:
        print([len(held) for held in periods.values()], flush=True)
    stopped.set()
    list(clients)

for name, held in periods.items():
    held.sort()
    for first, second in zip(held, held[1:]):
        if second[0] < first[1]:
            sys.exit(f"two clients held {name} at the same time: {first} and {second}")
