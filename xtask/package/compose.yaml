# Three nodes on one machine. See docs/containers.md to bootstrap the cluster.
name: gramme

x-node: &node
  image: gramme:VERSION
  restart: unless-stopped
  # An init process forwards signals, so that a node can be stopped during startup.
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 2m
  healthcheck:
    test: [CMD, gramme, status, --ready]
    interval: 10s

services:
  n1:
    <<: *node
    hostname: n1
    environment: { GRAMME_ADVERTISE_ADDR: "n1:7098", GRAMME_REDIS_ADVERTISE_ADDR: "127.0.0.1:6379" }
    ports: ["127.0.0.1:8098:8098", "127.0.0.1:6379:6379"]
    volumes: ["n1:/data", "./join:/join:ro"]
  n2:
    <<: *node
    hostname: n2
    environment: { GRAMME_ADVERTISE_ADDR: "n2:7098", GRAMME_REDIS_ADVERTISE_ADDR: "127.0.0.1:6380" }
    ports: ["127.0.0.1:8198:8098", "127.0.0.1:6380:6379"]
    volumes: ["n2:/data", "./join:/join:ro"]
  n3:
    <<: *node
    hostname: n3
    environment: { GRAMME_ADVERTISE_ADDR: "n3:7098", GRAMME_REDIS_ADVERTISE_ADDR: "127.0.0.1:6381" }
    ports: ["127.0.0.1:8298:8098", "127.0.0.1:6381:6379"]
    volumes: ["n3:/data", "./join:/join:ro"]

volumes: { n1: , n2: , n3: }
