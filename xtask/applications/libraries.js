// Runs Node.js rate limiters from concurrent clients, and prints the results. Usage: node libraries.js HOST:PORT...
const { randomUUID } = require("node:crypto");
const { once } = require("node:events");
const express = require("express");
const { rateLimit } = require("express-rate-limit");
const Redis = require("ioredis");
const { RedisStore } = require("rate-limit-redis");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");
const { createClient } = require("redis");

const urls = process.argv.slice(2).map((address) => `redis://${address}`);
const [CLIENTS, ROUNDS, LIMIT, RUN] = [6, 25, 40, randomUUID()];

// Sends ROUNDS requests from each client, and returns all results. The clients are spread over the servers.
async function concurrently(connect, request) {
  const clients = await Promise.all(Array.from({ length: CLIENTS }, (_, number) => connect(urls[number % urls.length])));
  const results = [];
  await Promise.all(clients.map(async (client) => {
    for (let round = 0; round < ROUNDS; round++) results.push(await request(client));
  }));
  return results;
}

async function rateLimitRedis() {
  const serve = async (url) => {
    const client = await createClient({ url }).connect();
    const store = new RedisStore({ sendCommand: (...words) => client.sendCommand(words), prefix: RUN });
    const app = express().use(rateLimit({ windowMs: 3_600_000, limit: LIMIT, store }));
    const server = app.get("/", (_, response) => response.end()).listen(0, "127.0.0.1");
    await once(server, "listening");
    return `http://127.0.0.1:${server.address().port}`;
  };
  const statuses = await concurrently(serve, async (site) => (await fetch(site)).status);
  const count = (status) => statuses.filter((other) => other === status).length;
  console.log(`rate-limit-redis: allowed ${count(200)} refused ${count(429)}`);
}

async function rateLimiterFlexible(name, options) {
  const connect = async (url) =>
    new RateLimiterRedis({ ...(await options(url)), keyPrefix: RUN, points: LIMIT, duration: 3600 });
  const results = await concurrently(connect, (limiter) => limiter.consume(name).then(
    (result) => [true, result.consumedPoints],
    (result) => result instanceof RateLimiterRes ? [false, result.consumedPoints] : Promise.reject(result),
  ));
  const allowed = results.filter(([isAllowed]) => isAllowed).length;
  const distinct = new Set(results.map(([, points]) => points)).size;
  const { consumedPoints } = await (await connect(urls[0])).get(name);
  console.log(`rate-limiter-flexible, ${name}: allowed ${allowed} distinct replies ${distinct} count ${consumedPoints}`);
}

async function main() {
  await rateLimitRedis();
  await rateLimiterFlexible("ioredis", (url) => ({ storeClient: new Redis(url) }));
  await rateLimiterFlexible("node-redis", async (url) => ({
    storeClient: await createClient({ url }).connect(),
    useRedisPackage: true,
  }));
}

// The servers and connections would keep the process alive.
main().then(() => process.exit());
