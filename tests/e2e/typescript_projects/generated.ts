// Uses the client that @hey-api/openapi-ts has generated into ./client, as docs/http.md describes.
import assert from "node:assert/strict";
import { claim, job, modify, modifyAndClaim } from "./client/index.js";
import { client } from "./client/client.gen.js";

client.setConfig({ baseUrl: process.env.RAFTQ_URL, throwOnError: true });

const inserts = [1, 2].map((width) => ({ queue: "/generated/resize", value: { width }, keep_ms: 60_000 }));
await modify({ body: { inserts }, headers: { "Idempotency-Key": "generated-1" } });
const next = { queues: ["/generated/resize"] };
const { id, version } = (await claim({ body: next })).data!.tasks[0];
const completions = [{ id, version, result: "small.png" }];
const both = await modifyAndClaim({ body: { modify: { completions }, claim: next } });
assert.equal(both.data!.claim!.tasks.length, 1);
assert.equal((await job({ path: { id }, query: { wait_ms: 1000 } })).data!.result, "small.png");
console.log("the generated client works");
