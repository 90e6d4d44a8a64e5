// Fails over with ioredis in Sentinel mode. Usage: failover.js HOST:PORT...
//
// Prints the port of its node and waits for a line of input, which means that the node was killed or frozen. Then
// prints the milliseconds until it has written and read again.
const assert = require("node:assert");
const { once } = require("node:events");
const Redis = require("ioredis");

async function main() {
  const sentinels = process.argv.slice(2).map((address) => address.split(":")).map(([host, port]) => ({ host, port: +port }));
  const store = new Redis({ sentinels, name: "mymaster", socketTimeout: 2000 });
  store.on("error", () => {});
  await store.set("before", "kept");
  console.log((await store.info("server")).match(/tcp_port:(\d+)/)[1]);
  await once(process.stdin, "data");
  const killedAt = Date.now();
  for (;;) {
    try {
      await store.incr("after");
      break;
    } catch (error) {
      if (Date.now() - killedAt > 60000) throw error;
    }
  }
  assert.equal(await store.get("before"), "kept");
  process.stdout.write(`${Date.now() - killedAt}\n`, () => process.exit());
}

main();
