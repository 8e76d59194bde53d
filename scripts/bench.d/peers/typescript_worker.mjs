// Enqueues BATCHES times 1,000 empty jobs, and prints how many a second one worker then completes.
// usage: LIBRARY=raftq|bullmq URL=… node typescript_worker.mjs BATCHES
// The time ends when the worker has stopped, so all completions are stored. Both libraries delete finished jobs.
import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { Client } from "../../../client/typescript/src/index.ts";

const concurrency = 64;
const batch = Array.from({ length: 1_000 }, (_, n) => ({ n }));

async function raftq(url) {
  const client = new Client(url, { timeoutMs: 60_000 });
  const queue = "/bench/empty";
  // The history is on by default only for functions that a Python worker has declared.
  await client.request("PUT", "/v1/settings", { pattern: queue, history_ms: 86_400_000 });
  return {
    enqueue: () =>
      client.enqueueMany(
        queue,
        batch.map((args) => ({ args })),
      ),
    work(handler, done) {
      const stop = new AbortController();
      done.then(() => stop.abort());
      return client.work(queue, handler, { concurrency, stop: stop.signal });
    },
    countLeft: async () => (await client.request("GET", "/v1/tasks", { queue })).tasks.length,
    close: () => client.close(),
  };
}

async function bullmq(url) {
  const { Queue, Worker } = createRequire(import.meta.url)("bullmq");
  const connection = { host: "127.0.0.1", port: Number(new URL(url).port) };
  const queue = new Queue("empty", { connection, defaultJobOptions: { removeOnComplete: true } });
  return {
    enqueue: () => queue.addBulk(batch.map((data) => ({ name: "empty", data }))),
    async work(handler, done) {
      const worker = new Worker("empty", handler, { connection, concurrency });
      await done;
      await worker.close();
    },
    countLeft: () => queue.getJobCountByTypes("waiting", "active", "failed"),
    close: () => queue.close(),
  };
}

const library = await { raftq, bullmq }[process.env.LIBRARY](process.env.URL);
const total = Number(process.argv[2]) * batch.length;
for (let sent = 0; sent < total; sent += batch.length) await library.enqueue();

const done = Promise.withResolvers();
let runs = 0;
const began = performance.now();
await library.work(async () => {
  if (++runs === total) done.resolve();
}, done.promise);
const seconds = (performance.now() - began) / 1_000;

assert.deepEqual([runs, await library.countLeft()], [total, 0]);
await library.close();
console.log(JSON.stringify({ jobs_a_second: total / seconds }));
