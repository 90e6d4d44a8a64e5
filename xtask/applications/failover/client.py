"""Fails over with redis-py. Usage: client.py sentinel|cluster|proxy HOST:PORT...

crates/node/tests/cluster/recipes/failover.rs describes the input and output.
"""
import os
import sys
from threading import Event, Thread
from time import sleep

from redis import Redis, RedisCluster, Sentinel
from redis.cluster import ClusterNode

mode, nodes = sys.argv[1], [(host, int(port)) for host, port in (address.split(":") for address in sys.argv[2:])]
options = {"password": os.environ["GRAMME_SECRET"], "ssl": True, "ssl_ca_certs": os.environ["GRAMME_CACERT"], "socket_timeout": 2}
subscribed, received = Event(), Event()


def connect():
    if mode == "sentinel":
        return Sentinel(nodes, sentinel_kwargs={**options, "retry": None}, **options).master_for("mymaster")
    if mode == "cluster":
        return RedisCluster(startup_nodes=[ClusterNode(*node) for node in nodes], **options)
    return Redis(*nodes[0], **options)


def use(*stores):
    for store in stores:
        for number in range(20):
            store.incr(f"counter:{number}")
        # In cluster mode, redis-py asks the node which arguments are keys.
        store.publish("other", "message")
        store.zunion(["{scores}:1", "{scores}:2"])


def listen():
    with old[0].pubsub() as subscriber:
        subscriber.subscribe("events")
        while not received.is_set():
            message = subscriber.get_message(timeout=1) or {}
            if message.get("type") == "subscribe":
                subscribed.set()
            if message.get("data") == b"after":
                received.set()


def repeat(name, action):
    def run():
        while True:
            try:
                action()
                return os.write(1, f"{name}\n".encode())
            except Exception:
                sleep(0.1)

    Thread(target=run).start()


# A load balancer puts these on different nodes.
old = [connect() for _ in range(3)]
use(*old)
repeat("subscriber", listen)
subscribed.wait()
print("ready", flush=True)
input()
repeat("old", lambda: use(*old))
repeat("new", lambda: use(connect()))
