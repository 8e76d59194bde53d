// Short leases and timeouts. The node is a fake, so a slow machine cannot make a lease expire.
import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { test, type TestContext } from "node:test";
import { serial } from "../src/batch.ts";
import { Client, type Handler, RaftqError, type wire } from "../src/index.ts";
import { Refusals } from "../src/limits.ts";
import { Run, type Services } from "../src/run.ts";
import { sleep } from "../src/time.ts";
import { Transport } from "../src/transport.ts";
import { until, urlOf } from "./support.ts";

const LEASE_MS = 90;
const LARGE = "é".repeat(600_000);

/** Starts a run, and records the lengths of its renewals and its other writes. */
function start(
  handler: Handler,
  onWrite = (_: wire.ModifyRequest): unknown => 0,
  inUploadTurn = serial(),
  fields: Partial<wire.Task> = {},
) {
  const task: wire.Task = { id: "a", queue: "/q", version: 1, value: {}, modified: 0, at: LEASE_MS, ...fields };
  const [leases, writes] = [[] as number[], [] as wire.ModifyRequest[]];
  const services: Services = {
    handler,
    options: {},
    refusals: new Refusals(),
    inUploadTurn,
    warn() {},
    onStuck() {},
    async modify(request) {
      writes.push(request);
      await onWrite(request);
      return { inserted: [], changed: [] };
    },
    async renew(_, leaseMs = LEASE_MS) {
      leases.push(leaseMs);
      return { lost: [], renewed: [{ ...task, at: leaseMs, version: ++task.version }] };
    },
  };
  return { task, leases, writes, ended: new Run({ ...task }, services, performance.now()).execute(() => {}) };
}

/** Returns the URL of a server that answers pings, and leaves POST requests to `onPost`. */
async function serve(onPost: (response: http.ServerResponse) => unknown): Promise<string> {
  const server = http.createServer((request, response) => {
    response.setHeader("content-type", "application/json").setHeader("connection", "close");
    request.resume().on("end", () => (request.method === "POST" ? onPost(response) : response.end()));
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return urlOf((server.address() as AddressInfo).port);
}

test("large results take turns, with renewals during the wait and a long lease for the upload", async () => {
  const [turns, uploaded] = [serial(), Promise.withResolvers<void>()];
  const [handler, upload] = [() => LARGE, () => uploaded.promise];
  const [first, second] = [start(handler, upload, turns), start(handler, upload, turns)];
  await start(() => "small", undefined, turns).ended;
  await until(() => second.writes.length || second.leases.length > 3);
  assert.deepEqual([first.writes.length, second.writes.length, second.leases.at(-1)], [1, 0, LEASE_MS]);
  uploaded.resolve();
  await second.ended;
  for (const { leases, writes, task } of [first, second]) {
    assert.ok(leases.at(-1)! > 120_000);
    assert.equal(writes[0]!.completions![0]!.version, task.version);
  }
});

test("the lease is renewed while the remaining output is stored", async () => {
  const handler: Handler = (_, { emit }) => [LARGE, LARGE, LARGE].forEach(emit);
  const { ended, leases, writes } = start(handler, () => sleep(LEASE_MS / 2));
  await ended;
  assert.deepEqual([leases.length > 0, writes.length], [true, 4]);
});

test("a cancelled job is renewed until its handler ends", async () => {
  const run = start(() => until(() => run.leases.length > 1));
  run.task.cancelled = "by a user";
  await run.ended;
  assert.equal(run.writes[0]!.changes![0]!.delay_ms, 0);
});

/** Runs a job of a claim that took `claimMs`, and whose lease ends `leftMs` from now. Returns what has happened. */
async function runClaimed(claimMs: number, leftMs: number, fate: "held" | "lost" | "cancelled"): Promise<string[]> {
  const at = Date.now() + leftMs;
  const task: wire.Task = { id: "a", queue: "/q", version: 1, value: {}, modified: at - 600_000, at };
  const events: string[] = [];
  const services: Services = {
    handler: () => void events.push("start"),
    options: {},
    refusals: new Refusals(),
    inUploadTurn: serial(),
    warn() {},
    onStuck() {},
    modify: async () => ({ inserted: [], changed: [] }),
    async renew() {
      events.push("renewal");
      const cancelled = fate === "cancelled" ? "by a user" : undefined;
      return { lost: [], renewed: fate === "lost" ? [] : [{ ...task, version: 2, cancelled }] };
    },
  };
  await new Run({ ...task }, services, performance.now() - claimMs).execute(() => {});
  return events;
}

test("a job of a claim that is older than its lease starts only if its renewal succeeds", async () => {
  assert.deepEqual(await runClaimed(700_000, -1, "lost"), ["renewal"]);
  assert.deepEqual(await runClaimed(700_000, -1, "cancelled"), ["renewal"]);
  assert.deepEqual(await runClaimed(700_000, -1, "held"), ["renewal", "start"]);
});

test("neither a long wait for a job nor a clock that is ahead delays its start", async () => {
  assert.deepEqual(await runClaimed(700_000, 600_000, "held"), ["start"]);
  assert.equal((await runClaimed(0, -1, "held"))[0], "start");
});

test("a result that finds no room counts as an attempt", async () => {
  let refusals = 0;
  const { ended, writes } = start(
    () => "done",
    ({ completions }) => completions && refusals++ < 20 && Promise.reject(new RaftqError("store_full", "no room")),
  );
  await ended;
  const change = writes.at(-1)!.changes?.[0];
  assert.equal(change?.attempt, 1);
  assert.match(change.err!, /has run.*no room/);
});

test("a lack of room never uses up the default attempts", async () => {
  const { ended, writes } = start(
    () => "done",
    ({ completions }) => completions && Promise.reject(new RaftqError("store_full", "no room")),
    serial(),
    { attempt: 19 },
  );
  await ended;
  const change = writes.at(-1)!.changes?.[0];
  assert.deepEqual([change?.attempt, change?.queue], [20, undefined]);
});

test("a timeout that the caller has set holds for a large request, except for a worker's", async () => {
  const url = await serve((response) => setTimeout(() => response.end("7"), 200));
  const transport = new Transport([url], { timeoutMs: 50 });
  await assert.rejects(transport.call("POST", "/", { LARGE }), { retryable: true });
  assert.equal(await transport.persist("POST", "/", { LARGE }, { signal: AbortSignal.timeout(60_000) }), 7);
});

test("a proxy's refusal says nothing about an earlier attempt", async () => {
  const statuses = [504];
  const url = await serve((response) => response.writeHead(statuses.pop() ?? 413).end());
  await assert.rejects(new Transport([url], { timeoutMs: 60_000 }).call("POST", "/"), { maybeApplied: true });
});

/** Makes each lookup take `delayMs`, and returns the names that were looked up. */
function slowResolver(context: TestContext, delayMs: number): string[] {
  const [lookup, names] = [dns.lookup, [] as string[]];
  context.mock.method(dns, "lookup", (name: string, options: dns.LookupAllOptions, callback: () => void) => {
    names.push(name);
    setTimeout(() => lookup("127.0.0.1", options, callback), delayMs).unref();
  });
  return names;
}

test("a lookup that takes longer than a ping and the default timeout only delays a call", async (context) => {
  const url = await serve((response) => response.end("7"));
  slowResolver(context, 5_000);
  assert.equal(await new Transport([url.replace("127.0.0.1", "n1.test")], {}).call("POST", "/"), 7);
});

test("a timeout that the caller has set holds during a lookup, and the error names the lookup", async (context) => {
  const names = slowResolver(context, 600_000);
  await assert.rejects(new Transport(["http://n1.test:7677"], { timeoutMs: 1_500 }).call("POST", "/"), {
    message: /the DNS lookup of n1.test has not finished/,
    maybeApplied: false,
  });
  assert.equal(names.length, 1);
});

test("the backoff does not grow while a lookup is slow", async (context) => {
  slowResolver(context, 600_000);
  const transport = new Transport(["http://n1.test:7677"], { timeoutMs: 60_000 });
  const [controller, pauses] = [new AbortController(), [] as number[]];
  const realSetTimeout = setTimeout;
  context.mock.method(Math, "random", () => 0.001); // the jitter makes the pauses the only fractional delays
  context.mock.method(globalThis, "setTimeout", (callback: () => void, ms: number) => {
    if (ms < 1_000 && ms % 1 && pauses.push(Math.ceil(ms)) === 3) controller.abort();
    return realSetTimeout(callback, ms);
  });
  await assert.rejects(transport.call("POST", "/", {}, { signal: controller.signal }));
  assert.deepEqual(pauses, [50, 50, 50]);
});

test("signal and update report a workflow that needs a fork as dropped", async () => {
  const problem = { code: "dependency", status: 409, detail: "needs a fork", retryable: false };
  const headers = { "content-type": "application/problem+json" };
  const client = new Client(await serve((response) => response.writeHead(409, headers).end(JSON.stringify(problem))));
  const dropped = { code: "dropped", message: /needs a fork/, maybeApplied: false };
  await assert.rejects(client.signal("/shop/order", 7, "paid"), dropped);
  await assert.rejects(client.update("/shop/order", 7, "paid"), dropped);
});

test("no retry is sent after a pause of this process", async (t) => {
  const now = performance.now.bind(performance);
  let [posts, tokens, pausedMs] = [0, 0, 0];
  t.mock.method(performance, "now", () => now() + pausedMs);
  const url = await serve((response) => (posts++ ? response.end("7") : response.writeHead(504).end()));
  const token = () => (tokens++ && (pausedMs = 320_000), "secret"); // is read after the backoff
  const transport = new Transport([url], { timeoutMs: 60_000, token });
  await assert.rejects(transport.call("POST", "/"), { code: "outcome_unknown" });
  assert.equal(posts, 1);
});

test("a long wait does not extend the retries beyond four minutes", async (t) => {
  const now = performance.now.bind(performance);
  let posts = 0;
  t.mock.method(performance, "now", () => now() + posts * 125_000);
  const url = await serve((response) => (posts++, response.writeHead(504).end()));
  const call = new Transport([url], { timeoutMs: 240_000 }).call("POST", "/", { wait_ms: 200_000 });
  await assert.rejects(call, { code: "outcome_unknown" });
  assert.equal(posts, 2);
});

test("a proxy's 404 is retried only once a node has responded, and its 408 always", async () => {
  const statuses = [408, 404, 200, 404, 200];
  const url = await serve((response) => {
    const status = statuses.shift()!;
    response.writeHead(status, status === 200 ? { "x-raftq-node": "n1" } : {}).end("7");
  });
  const transport = new Transport([url], { timeoutMs: 60_000 });
  await assert.rejects(transport.call("POST", "/"), { message: /404/, retryable: false, maybeApplied: false });
  assert.deepEqual([await transport.call("POST", "/"), await transport.call("POST", "/")], [7, 7]);
});

test("a worker's request that a proxy keeps refusing is reported, and retried", async () => {
  const outages: Error[] = [];
  const url = await serve((response) => response.writeHead(outages.length ? 200 : 500).end("7"));
  const transport = new Transport([url], { timeoutMs: 200 });
  assert.equal(await transport.persist("POST", "/", {}, {}, (error) => outages.push(error)), 7);
  assert.equal(outages.length, 1);
});

test("a proxy's own problem document is not taken for a node's verdict", async () => {
  const statuses = [429, 200];
  const url = await serve((response) => {
    if (statuses.shift() === 200) return void response.end("7");
    response.writeHead(429, { "content-type": "application/problem+json" }).end('{"code": "rate_limited"}');
  });
  assert.equal(await new Transport([url], { timeoutMs: 60_000 }).call("POST", "/"), 7);
});
