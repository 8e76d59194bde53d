// The TypeScript half of pairs.py: its worker, and a producer that answers each line of stdin with a line of JSON.
import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, RaftqError, Reject, RetryError, type RunningJob, Snooze } from "raftq";

const raftq = new Client(process.env.RAFTQ_URL!, { timeoutMs: 60_000 });
const snoozed = new Set<string>();

async function run({ ending, value }: any, job: RunningJob): Promise<unknown> {
  if (ending === "nothing") return;
  if (ending === "huge") return "x".repeat(2 ** 21);
  if (ending === "describe") return [job.key, job.group, job.attempt];
  if (ending === "reject") throw new Reject("no paper");
  if (ending === "progress") job.progress(value);
  if (["emit", "hang", "outdate"].includes(ending)) job.emit(value);
  while (ending === "outdate" && !(await raftq.request("GET", "/v1/tasks/{id}", { id: job.id })).replaced) {
    await sleep(10);
  }
  if (ending === "hang" || ending === "overrun") {
    if (!job.signal.aborted) await once(job.signal, "abort");
    job.signal.throwIfAborted();
  }
  if (ending === "log") job.log("low on ink", "WARNING");
  if (["raise", "progress", "outdate"].includes(ending)) throw new Error("no paper");
  if (["retry", "emit", "log"].includes(ending) && job.attempt === 0) throw new RetryError("no paper", { delayMs: 0 });
  if (ending === "snooze" && !snoozed.has(job.id)) {
    snoozed.add(job.id);
    throw new Snooze(1);
  }
  return value;
}

const retries = { attempts: 2, backoff: { baseMs: 1, maxMs: 1 } };
void raftq.work("/pairs/typescript_kept", run, retries);
void raftq.work("/pairs/typescript_unkept", run, retries);
void raftq.work("/pairs/typescript_hasty", run, { ...retries, timeoutMs: 20 });

const calls: Record<string, (...args: any[]) => Promise<unknown>> = {
  async enqueue(queue, args, options) {
    const job = await (queue === "/pairs/parent"
      ? raftq.start(queue, args, options)
      : raftq.enqueue(queue, args, options));
    return [job.id, job.isNew];
  },
  cancel: (id) => raftq.job(id).cancel(),
  async outcome(id) {
    try {
      return { result: await raftq.job(id).result() };
    } catch (error) {
      if (error instanceof RaftqError) return error.code;
      throw error;
    }
  },
  async stream(id) {
    const events = [];
    for await (const event of raftq.job(id).stream()) events.push([event.type, event.value ?? null]);
    return events;
  },
};

// The test's own conversion of large integers, so that the package's is not compared with itself.
const revive = (_: string, value: unknown, context?: { source?: string }) =>
  /^\d{17,}$/.test(context?.source ?? "") ? BigInt(context!.source!) : value;
const replace = (_: string, value: unknown) => (typeof value === "bigint" ? (JSON as any).rawJSON(value) : value);

for await (const line of createInterface(process.stdin)) {
  const [name, ...args] = JSON.parse(line, revive);
  console.log(JSON.stringify(await calls[name]!(...args), replace));
}
process.exit();
