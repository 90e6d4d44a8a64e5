// Counts visits with Node.js frameworks. Usage: node frameworks.js REDIS_URL
//
// crates/node/tests/cluster/recipes/failover.rs describes the input and output.
const assert = require("node:assert");
const { once } = require("node:events");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { createAdapter } = require("@socket.io/redis-adapter");
const { RedisStore: SessionStore } = require("connect-redis");
const express = require("express");
const { rateLimit } = require("express-rate-limit");
const session = require("express-session");
const Redis = require("ioredis");
const { RedisStore } = require("rate-limit-redis");
const { RateLimiterRedis } = require("rate-limiter-flexible");
const { createClient } = require("redis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

const [url, LARGE] = [process.argv[2], "x".repeat(900_000)];
const nodeRedis = () => createClient({ url }).on("error", () => {}).connect();
const ioredis = () => new Redis(url).on("error", () => {});

async function listen(app) {
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  return { server, site: `http://127.0.0.1:${server.address().port}` };
}

// Returns a function that requests a page that replies with `count(request)`.
async function browse(middleware, count) {
  const { site } = await listen(express().use(middleware).get("/", (request, response) => response.json(count(request))));
  let cookie = "";
  return async () => {
    const response = await fetch(site, { headers: { cookie } });
    cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
    return response.json();
  };
}

async function expressSession() {
  const store = new SessionStore({ client: await nodeRedis() });
  return browse(session({ store, resave: false, saveUninitialized: false, secret: "k" }), ({ session }) => {
    assert((session.large ??= LARGE) === LARGE);
    return (session.visits = (session.visits ?? 0) + 1);
  });
}

async function expressRateLimit() {
  const client = await nodeRedis();
  const store = new RedisStore({ sendCommand: (...words) => client.sendCommand(words) });
  return browse(rateLimit({ windowMs: 3_600_000, limit: 1000, store }), (request) => request.rateLimit.used);
}

function flexible(keyPrefix, options) {
  const limiter = new RateLimiterRedis({ ...options, keyPrefix, points: 1000, duration: 3600 });
  return async () => (await limiter.consume("user")).consumedPoints;
}

async function socketIo() {
  const start = async () => {
    const { server, site } = await listen(express());
    return { site, server: new Server(server, { adapter: createAdapter(ioredis(), ioredis()) }) };
  };
  const [sender, receiver] = [await start(), await start()];
  const client = io(receiver.site, { transports: ["websocket"] });
  let visits = 0;
  return async () => {
    const received = once(client, "large", { signal: AbortSignal.timeout(1000) });
    sender.server.emit("large", LARGE);
    assert((await received)[0] === LARGE);
    return ++visits;
  };
}

async function retry(visit) {
  for (const deadline = Date.now() + 60_000; ; await sleep(100)) {
    try {
      return await visit();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

async function main() {
  const visits = {
    session: await expressSession(),
    rateLimit: await expressRateLimit(),
    flexibleIoredis: flexible("ioredis", { storeClient: ioredis() }),
    flexibleNodeRedis: flexible("node-redis", { storeClient: await nodeRedis(), useRedisPackage: true }),
    socketIo: await socketIo(),
  };
  let expected = 0;
  for await (const _ of readline.createInterface({ input: process.stdin })) {
    expected++;
    // A visit that was retried can count twice.
    for (const [name, visit] of Object.entries(visits)) assert((await retry(visit)) >= expected, name);
    console.log("ok");
  }
}

main();
