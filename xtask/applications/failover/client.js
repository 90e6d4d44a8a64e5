// Fails over with ioredis or node-redis. Usage: client.js CLIENT HOST:PORT...
//
// crates/node/tests/cluster/recipes/failover.rs describes the input and output.
const { once } = require("node:events");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");
const { createSentinel } = require("redis");

const [kind, ...addresses] = process.argv.slice(2);
const nodes = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: +port }));
const [password, tls] = [process.env.GRAMME_SECRET, { ca: fs.readFileSync(process.env.GRAMME_CACERT) }];
const nodeOptions = { password, socket: { tls: true, ...tls } };
const create = {
  ioredis: () =>
    new Redis({
      sentinels: nodes, name: "mymaster",
      password, sentinelPassword: password,
      tls, sentinelTLS: tls, enableTLSForSentinelMode: true,
      connectTimeout: 2000, socketTimeout: 2000,
    }),
  "ioredis-cluster": () => new Redis.Cluster(nodes, { redisOptions: { password, tls, socketTimeout: 2000 } }),
  "node-redis": () =>
    createSentinel({
      name: "mymaster", sentinelRootNodes: nodes,
      nodeClientOptions: nodeOptions, sentinelClientOptions: nodeOptions,
    }),
}[kind];
const isIoredis = kind.startsWith("ioredis");

async function connect() {
  const store = create().on("error", () => {});
  if (!isIoredis) await store.connect();
  return store;
}

async function use(store) {
  for (let number = 0; number < 20; number++) await store.incr(`counter:${number}`);
}

async function repeat(name, action) {
  while (!(await action().then(() => true, () => false))) await sleep(100);
  console.log(name);
}

async function main() {
  const [old, subscriber] = [await connect(), await connect()];
  await use(old);
  let onMessage;
  const received = new Promise((resolve) => (onMessage = (text) => text === "after" && resolve()));
  if (isIoredis) await subscriber.on("message", (_, text) => onMessage(text)).subscribe("events");
  else await subscriber.subscribe("events", onMessage);
  if (kind === "ioredis") setInterval(() => subscriber.ping().catch(() => {}), 1000);
  console.log("ready");
  await once(process.stdin, "data");
  repeat("subscriber", () => received);
  repeat("old", () => use(old));
  repeat("new", () => connect().then(use));
}

main();
