"""Fails over with redis-py. Usage: failover.py HOST:PORT...

Several addresses are Sentinels, and a single one is a load balancer. Prints the port of its node and waits for a line of
input, which means that the node was killed. Then prints the milliseconds until it has written and read again.
"""
import sys
from time import monotonic, sleep

from redis import Redis, RedisError, Sentinel

addresses = [(host, int(port)) for host, port in (address.split(":") for address in sys.argv[1:])]
if len(addresses) > 1:
    store = Sentinel(addresses, socket_timeout=2, sentinel_kwargs={"socket_timeout": 1, "retry": None}).master_for("mymaster")
else:
    store = Redis(*addresses[0], socket_timeout=2)

store.set("before", "kept")
print(store.info("server")["tcp_port"], flush=True)
input()
killed_at = monotonic()
while True:
    try:
        store.incr("after")
        assert store.get("before") == b"kept"
        break
    except RedisError:
        if monotonic() - killed_at > 60:
            raise
        sleep(0.01)
print(round((monotonic() - killed_at) * 1000))
