// Usage: generated.mts URL. Needs the types from `openapi-typescript URL/openapi.yaml -o gramme.d.ts`.
import createClient from "openapi-fetch";
import type { components, paths } from "./gramme.js";

const headers = { Accept: "application/json", "Content-Type": "text/plain" };
const client = createClient<paths>({ baseUrl: process.argv[2], headers, bodySerializer: (body) => body });
const [KEY, GROUP] = ["/buckets/{bucket}/keys/{key}", "/types/grouped/buckets/{bucket}/keys"] as const;
const params = { path: { bucket: "carts", key: "bob" } };

// Two writes without a context become siblings. A write with the context of a read replaces both.
for (const body of ["pen", "ink"]) await client.PUT(KEY, { params, body });
const read = (await client.GET(KEY, { params })).error as unknown as components["schemas"]["Siblings"];
const merged = read.siblings.map((sibling) => sibling.value).sort().join();
await client.PUT(KEY, { params: { ...params, header: { "X-Gramme-Context": read.context } }, body: merged });
console.log((await client.GET(KEY, { params, parseAs: "text" })).data);
await client.DELETE(KEY, { params });
console.log(((await client.GET(KEY, { params })).error as components["schemas"]["Error"]).error);

const [path, prefix] = [{ bucket: "orders" }, "bob/"];
for (const body of ["first", "second"]) await client.POST(GROUP, { params: { path, query: { prefix } }, body });
const page = async (after?: string) =>
  (await client.GET(GROUP, { params: { path, query: { prefix, reverse: true, limit: 1, after } } })).data!;
const newest = await page();
console.log(newest.items[0].value, (await page(newest.next)).items[0].value);
