// The TypeScript worker of test_worker_contract.py. contract.py has the same functions.
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Reject, RetryError, type RunningJob, Snooze } from "raftq";

const { APP, FOLDER, LEASE_MS, DRAIN_MS, RAFTQ_URL } = process.env;
const RESULTS: Record<string, unknown> = { opaque: new Map(), huge: "x".repeat(17 * 2 ** 20) };
let onNextStart = () => {};

async function run({ action }: { action: string }, job: RunningJob): Promise<unknown> {
  const note = (event: string) => appendFileSync(`${FOLDER}/events`, `${event} ${job.id}\n`);
  note("started");
  onNextStart();
  job.signal.onabort = () => note("interrupted");
  if (action === "raise") throw new Error("no\x1b[0m\rpaper");
  if (action === "reject") throw new Reject("no paper");
  if (action === "retry") throw new RetryError("no paper", { delayMs: 600_000 });
  if (action === "snooze") throw new Snooze(600_000);
  if (action === "crash") void sleep(100).then(() => Promise.reject(new Error("nobody awaits this")));
  if (action === "forget") void new Promise<void>((resolve) => (onNextStart = resolve)).then(() => Promise.reject());
  if (action === "sleep") await sleep(500);
  if (action === "oversleep") await sleep(15_000);
  if (action === "hang" || action === "crash") await new Promise(() => {});
  if (action === "wait") while (!existsSync(`${FOLDER}/gate`) && !job.signal.aborted) await sleep(10);
  if (action === "linger") while (!existsSync(`${FOLDER}/gate`)) await sleep(10);
  note("ended");
  return RESULTS[action] ?? action;
}

const raftq = new Client(RAFTQ_URL!);
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());
const times = { leaseMs: Number(LEASE_MS), drainMs: Number(DRAIN_MS), backoff: { baseMs: 1 } };
const options = { ...times, attempts: 2, stop: stop.signal };
await Promise.all([
  raftq.work(`${APP}/first`, run, options),
  raftq.work(`${APP}/second`, run, options),
  raftq.work(`${APP}/hasty`, run, { ...options, attempts: 1, timeoutMs: 200 }),
]);
