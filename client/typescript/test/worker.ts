import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, type Handler, type Job, RetryError, Snooze, type WorkOptions } from "../src/index.ts";
import { aborted, kept, newQueue, patient, startProxy, startWorker, until, urlOf } from "./support.ts";

export function workerTests(port: number): void {
  const client = new Client(urlOf(port), patient);
  const taskOf = (job: Job) => client.request("GET", "/v1/tasks/{id}", { id: job.id });
  const reaches = (job: Job, state: string) => until(async () => (await job.status()).state === state);
  const numbered = (length: number) => Array.from({ length }, (_, n) => ({ args: { n }, ...kept }));

  async function runOne(handler: Handler, options?: WorkOptions) {
    const queue = newQueue();
    const job = await client.enqueue(queue, {}, { key: "key", group: "acme", headers: { user: "ada" }, ...kept });
    const started = Promise.withResolvers<AbortSignal>();
    const worker = startWorker(
      client,
      queue,
      (args, job) => (started.resolve(job.signal), handler(args, job)),
      options,
    );
    return { queue, job, signal: await started.promise, ...worker };
  }

  async function outputOf(job: Job): Promise<unknown[]> {
    const output = [];
    for await (const event of job.stream()) output.push(event.value ?? event.type);
    return output;
  }

  test("a job is retried 20 times by default, and stores the chain of causes", async () => {
    const ids = new Set<string>();
    const { job } = await runOne(
      (_, { uniqueId }) => {
        ids.add(uniqueId);
        throw new TypeError("fetch failed", { cause: Object.assign(new Error("refused"), { password: "hunter2" }) });
      },
      { backoff: { maxMs: 0 } },
    );
    await assert.rejects(job.result(), {
      code: "failed",
      message: /TypeError: fetch failed; caused by Error: refused\n/,
    });
    const { attempt, error } = await job.status();
    assert.deepEqual([attempt, ids.size, error!.includes("hunter2")], [20, 1, false]);
  });

  test("the charges of a run replace its estimate, and a snooze of the limit refunds it", async () => {
    const [budget, limit, queue] = [newQueue(), newQueue(), newQueue()];
    const configure = (pattern: string, settings: object) =>
      client.request("PUT", "/v1/settings", { pattern, ...settings });
    await configure(budget, { shared: true, unit: "tokens", rate: "100/h" });
    await configure(limit, { shared: true, budgets: [budget] });
    await configure(queue, { uses: limit });
    const job = await client.enqueue(queue, {}, { cost: { tokens: 1_000_000 }, ...kept });
    assert.deepEqual((await taskOf(job)).cost, { tokens: 1_000_000 });
    let runs = 0;
    // Each run starts only if the one before it has corrected its estimate.
    startWorker(client, queue, (_, { charge }) => {
      if (++runs === 1) throw new Snooze(1, { scope: "limit" });
      charge({ tokens: 10 });
      if (runs === 2) throw new Error("failed");
      if (runs === 3) return runs;
      charge({ tokens: 1_000 });
    });
    assert.equal(await job.result(), 3);
    await (await client.enqueue(queue, {}, kept)).result();
    await client.enqueue(queue, {});
    assert.deepEqual((await client.claim({ queues: [queue] })).tasks, []);
  });

  test("backoff can be longer than an hour, or a list whose last delay repeats", async () => {
    const day = 86_400_000;
    const cases = [
      { backoff: { baseMs: day }, attempt: 1, minMs: day / 2 },
      { backoff: [1, 0, day, 1], attempt: 3, minMs: day * 0.9 },
    ];
    for (const { backoff, attempt, minMs } of cases) {
      const { job } = await runOne(() => Promise.reject(), { backoff });
      await until(async () => (await job.status()).attempt === attempt);
      const { at, modified } = await taskOf(job);
      assert.ok(minMs <= at - modified! && at - modified! <= day);
    }
    const { job } = await runOne(() => Promise.reject(), { backoff: [1], attempts: 3 });
    await assert.rejects(job.result(), { code: "failed" });
    for (const backoff of [[], [-1], ["5s"], [undefined], [Infinity]] as number[][])
      await assert.rejects(async () => client.work(newQueue(), () => {}, { backoff }), RangeError);
  });

  test("anything can be thrown", async () => {
    const cycle = new Error("\ud800é".repeat(50_000));
    cycle.cause = cycle;
    const errors = [undefined, "", Object.create(null), cycle, new RetryError()];
    const { job } = await runOne(async (_, { attempt }) =>
      attempt < errors.length ? Promise.reject(errors[attempt]) : undefined,
    );
    assert.equal(await job.result(), null);
  });

  test("an AggregateError is stored with its errors", async () => {
    const cause = new AggregateError([new Error("refused ::1"), new Error("refused 127.0.0.1")]);
    cause.errors.push(cause);
    const { job } = await runOne(() => Promise.reject(new TypeError("fetch failed", { cause })), { attempts: 1 });
    await assert.rejects(job.result(), { message: /^.*AggregateError; .*refused ::1; .*refused 127.0.0.1\n/ });
  });

  test("a retry leaves the highest attempt as it is", async () => {
    const [queue, attempt] = [newQueue(), 2 ** 31 - 1];
    const job = await client.enqueue(queue, {}, kept);
    const { id, version } = await taskOf(job);
    await client.request("POST", "/v1/modify", { changes: [{ id, version, attempt }] });
    startWorker(client, queue, () => Promise.reject(new Error("no ink")), { attempts: 0, backoff: [60_000] });
    await until(async () => Boolean((await job.status()).error));
    const status = await job.status();
    assert.deepEqual([status.state, status.attempt], ["retrying", attempt]);
  });

  test("the log tells a retry from the last attempt", async () => {
    const { job, warnings } = await runOne(() => Promise.reject(new RetryError("no\nink")), { attempts: 2 });
    await reaches(job, "failed");
    assert.deepEqual(
      warnings.map((line) => line.split(`${job.id} `)[1]),
      ["has failed in attempt 1, and will be retried: no\n  ink", "has failed permanently in attempt 2: no\n  ink"],
    );
  });

  test("onError gets each error, and cannot harm the job or the worker", async () => {
    const [thrown, calls] = [new Error("no ink"), [] as unknown[]];
    const { job, warnings } = await runOne(() => Promise.reject(thrown), {
      attempts: 2,
      onError(error, { attempt, group }, isLast) {
        calls.push(`${error === thrown} ${attempt} ${group} ${isLast}`);
        if (isLast) throw new Error("thrown by the hook");
        return Promise.reject(new Error("rejected by the hook"));
      },
    });
    await reaches(job, "failed");
    assert.deepEqual(calls, ["true 0 acme false", "true 1 acme true"]);
    assert.match(warnings.join(), /rejected by the hook.*thrown by the hook/s);
  });

  test("half an emoji is replaced in a result, a chunk and the progress", async () => {
    const text = "🚲🚲".slice(0, 3);
    const { job } = await runOne((_, { emit, progress }) => (emit(text), progress(text), [text]), { attempts: 1 });
    assert.deepEqual(await job.result(), ["🚲\ufffd"]);
    assert.deepEqual([await outputOf(job), (await job.status()).progress], [["🚲\ufffd", "end"], "🚲\ufffd"]);
  });

  test("Snooze can hold back a group", async () => {
    const snooze = new Snooze(600_000, { scope: "group", reason: "over\nquota ".repeat(50) });
    const { job, queue } = await runOne((_, { group }) => group === "acme" && Promise.reject(snooze));
    await reaches(job, "waiting");
    const held = await client.enqueue(queue, {}, { group: "acme" });
    await (await client.enqueue(queue, {}, { group: "other", ...kept })).result();
    assert.ok(!(await taskOf(held)).claims);
  });

  async function sharingLimit(settings: { max_running?: number }): Promise<[string, string]> {
    const [limit, first, second] = [newQueue(), newQueue(), newQueue()];
    await client.request("PUT", "/v1/settings", { pattern: limit, shared: true, ...settings });
    for (const pattern of [first, second]) await client.request("PUT", "/v1/settings", { pattern, uses: limit });
    return [first, second];
  }

  test("a shared limit binds the workers of all its functions", async () => {
    const [first, second] = await sharingLimit({ max_running: 1 });
    const finish = Promise.withResolvers<void>();
    startWorker(client, first, () => finish.promise);
    await reaches(await client.enqueue(first, {}), "running");
    startWorker(client, second, () => "done");
    const held = await client.enqueue(second, {}, kept);
    assert.deepEqual(await client.claim({ queues: [second] }), { tasks: [] });
    assert.ok(!(await taskOf(held)).claims);
    finish.resolve();
    assert.equal(await held.result(), "done");
  });

  for (const scope of ["limit", "limit_group"] as const) {
    test(`Snooze with the scope ${scope} holds back another function`, async () => {
      const [first, second] = await sharingLimit({ max_running: 9 });
      const job = await client.enqueue(first, {}, { group: "acme" });
      startWorker(client, first, () => Promise.reject(new Snooze(600_000, { scope })));
      await until(async () => (await taskOf(job)).version >= 2);
      for (const group of ["acme", "other"]) await client.enqueue(second, {}, { group });
      const claim = { queues: [second], claimant: "test", limit: 2, wait_ms: scope === "limit" ? 0 : 60_000 };
      const { tasks } = await client.request("POST", "/v1/claim", claim);
      assert.deepEqual(
        tasks.map((task) => task.group),
        scope === "limit" ? [] : ["other"],
      );
    });
  }

  for (const isStopping of [false, true]) {
    test(`a snooze of zero ${isStopping ? "keeps its place while the worker stops" : "goes to the back"}`, async () => {
      const queue = newQueue();
      await client.request("PUT", "/v1/settings", { pattern: queue, order: "fifo", max_running: 1 });
      await client.enqueueMany(queue, numbered(2));
      const runs: number[] = [];
      const handler: Handler = ({ n }) => {
        if (runs.push(n) > 1) return;
        if (isStopping) void worker.stop().then(() => startWorker(client, queue, handler));
        throw new Snooze(0);
      };
      const worker = startWorker(client, queue, handler, { concurrency: 1 });
      await until(() => runs.length === 3);
      assert.deepEqual(runs, isStopping ? [0, 0, 1] : [0, 1, 0]);
    });
  }

  test("a result that cannot be stored fails only its own job, without a retry", async () => {
    const queue = newQueue();
    const results = ["fine", { "\ud800": 1 }, NaN, "x".repeat(2 ** 21), "x".repeat(7 * 2 ** 20)];
    const [good, ...bad] = await client.enqueueMany(queue, numbered(results.length));
    startWorker(client, queue, ({ n }) => results[n]);
    assert.equal(await good!.result(), "fine");
    for (const job of bad) {
      await assert.rejects(job.result(), { code: "failed", message: /cannot be stored/ });
      assert.equal((await job.status()).attempt, 1);
    }
  });

  test("unusual arguments stay plain data, and at worst fail their own job", async () => {
    const { queue } = await runOne((args) => args);
    const echo = async (json: string) => {
      const insert = `{"queue": "${queue}", "kind": "job", "keep_ms": ${kept.keepMs}, "value": ${json}}`;
      const request = { method: "POST", headers: { "content-type": "application/json" } };
      const response = await fetch(`${urlOf(port)}/v1/modify`, { ...request, body: `{"inserts": [${insert}]}` });
      const { inserted } = (await response.json()) as { inserted: [{ id: string }] };
      return client.job(inserted[0].id).result();
    };
    await assert.rejects(echo('{"n": 1e999}'), { code: "failed" });
    const names = '{"__proto__": {"marker": 1}, "constructor": null, "toJSON": 1, "then": 1, "rawJSON": "1"}';
    const nested = `{"n": ${"[".repeat(190)}1000000000000000${"]".repeat(190)}}`;
    for (const json of [names, nested]) assert.equal(JSON.stringify(await echo(json)), json.replaceAll(" ", ""));
    assert.ok(!("marker" in {}));
  });

  test("a worker claims only for free slots, also during a long job", async () => {
    const finish = Promise.withResolvers<void>();
    let started = 0;
    const { queue } = await runOne(() => (started++, finish.promise), { concurrency: 3 });
    const jobs = await client.enqueueMany(queue, numbered(4));
    await until(() => started === 3);
    const states = await Promise.all(jobs.map(async (job) => (await job.status()).state));
    finish.resolve();
    assert.deepEqual(states.sort(), ["running", "running", "waiting", "waiting"]);
    for (const job of jobs) await job.result();
  });

  test("a client frees the idempotency keys that it has used", async () => {
    const proxy = await startProxy(port);
    const busy = new Client(proxy.url, patient);
    await until(async () => {
      await Promise.all(Array.from({ length: 50 }, () => busy.claim({ queues: ["/test/empty"] })));
      return proxy.requests.includes("POST /v1/forget");
    });
  });

  test("a worker claims and completes in batches", async () => {
    const queue = newQueue();
    const proxy = await startProxy(port);
    const jobs = await client.enqueueMany(queue, numbered(128));
    startWorker(new Client(proxy.url, patient), queue, ({ n }) => n, { concurrency: 64 });
    for (const [n, job] of jobs.entries()) assert.equal(await job.result(), n);
    assert.ok(proxy.requests.filter((request) => request.startsWith("POST")).length < 16);
  });

  test("the successor of a cancelled job starts only when the handler has ended", async () => {
    const [cancelled, finish] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
    const { job, queue, signal } = await runOne(async ({ isNext }, { progress }) => {
      if (isNext) return true;
      await cancelled.promise;
      progress(1); // its refusal reveals the cancellation
      await finish.promise;
    });
    await job.cancel();
    const next = await client.enqueue(queue, { isNext: true }, { key: "key", ...kept });
    cancelled.resolve();
    await aborted(signal);
    assert.deepEqual([signal.reason.code, (await next.status()).state], ["cancelled", "blocked"]);
    finish.resolve();
    assert.equal(await next.result(), true);
  });

  test("a job that ends before it notices its cancellation is released at once", async () => {
    const finish = Promise.withResolvers<void>();
    const { job, queue } = await runOne(({ isNext }) => isNext ?? finish.promise, { leaseMs: 3_600_000 });
    await job.cancel();
    finish.reject(new Error("would be retried"));
    assert.equal(await (await client.enqueue(queue, { isNext: true }, { key: "key", ...kept })).result(), true);
    await assert.rejects(job.result(), { code: "cancelled" });
  });

  test("progress is visible during the run, and a retry gets the last value", async () => {
    const seen = Promise.withResolvers<void>();
    const { job } = await runOne(async (_, { attempt, progress, lastProgress, headers }) => {
      if (attempt) return [lastProgress, headers.user];
      assert.throws(() => progress("x".repeat(300)), RangeError);
      progress(1);
      await seen.promise;
      progress(2);
      throw new RetryError();
    });
    await until(async () => (await job.status()).progress === 1);
    seen.resolve();
    assert.deepEqual(await job.result(), [2, "ada"]);
  });

  test("progress is not written if it repeats that of the last run", async () => {
    const steps = [1, 0, 1];
    const { job } = await runOne((_, { progress, lastProgress }) => {
      const position = (lastProgress ?? { page: 0 }) as { page: number };
      if (!steps.length) return position;
      position.page += steps.shift()!;
      progress(position);
      throw new Snooze(0);
    });
    assert.deepEqual(await job.result(), { page: 2 });
    const { events } = await client.request("GET", "/v1/tasks/{id}/events", { id: job.id });
    assert.equal(events.filter(({ kind }) => kind === "changed").length, 2);
  });

  test("emit stores every chunk in order, as it was at the call", async () => {
    const { job } = await runOne((_, { emit }) => {
      for (const chunk = { n: 0 }; chunk.n < 2_500; chunk.n++) emit(chunk);
    });
    assert.deepEqual(await outputOf(job), [...numbered(2_500).map((job) => job.args), "end"]);
  });

  test("a snooze with progress keeps the output, and a retry voids it", async () => {
    let runs = 0;
    const { job } = await runOne((_, { emit, progress }) => {
      if (++runs !== 2) emit(runs);
      progress(runs);
      if (runs < 4) throw runs < 3 ? new Snooze(0) : new RetryError();
    });
    assert.deepEqual(await outputOf(job), [1, 3, "retry", 4, "end"]);
  });

  test("a job whose output is refused does not succeed", async () => {
    const { job } = await runOne((_, { emit }) => emit({ "\ud800": 1 }), { attempts: 1 });
    await assert.rejects(job.result(), { code: "failed" });
  });

  test("log keeps the last lines of each attempt in the history", async () => {
    const queue = newQueue();
    await client.request("PUT", "/v1/settings", { pattern: queue, history_ms: 3_600_000 });
    const { id } = await client.enqueue(queue, {});
    startWorker(client, queue, (_, { attempt, log }) => {
      if (attempt) return log("two\nlines", "WARNING");
      for (let n = 0; n < 500; n++) log(`line ${n}`);
      throw new RetryError();
    });
    const read = async () => (await client.request("GET", "/v1/history", { id })).records[0];
    await until(read);
    const [first, second] = (await read())!.attempts!;
    assert.match(first!.log!, /^\(\d+ earlier lines dropped\)\n.* INFO line 499$/s);
    assert.match(second!.log!, /^\S+Z WARNING two\n {2}lines$/);
  });

  test("stop lets running jobs finish, and starts no others", async () => {
    const finish = Promise.withResolvers<string>();
    const { job, queue, stop } = await runOne(() => finish.promise);
    const stopped = stop();
    const late = await client.enqueue(queue, {});
    finish.resolve("done");
    await stopped;
    assert.deepEqual([(await job.status()).result, (await late.status()).state], ["done", "waiting"]);
  });

  test("work refuses invalid options", async () => {
    const queue = newQueue();
    for (const options of [{ concurrency: 0 }, { attempts: NaN }, { timeoutMs: 2 ** 31 }]) {
      await assert.rejects(
        client.work(queue, () => {}, options),
        RangeError,
      );
    }
  });
}

export function blockedLoopTests(port: number): void {
  test("a job that always blocks the event loop beyond its lease is logged and dead-lettered", async () => {
    const client = new Client(urlOf(port), patient);
    const queue = newQueue();
    // The third run is that of a suspect, which must make two writes within its lease before it starts.
    await client.request("PUT", "/v1/settings", { pattern: queue, max_expired_leases: 3 });
    const job = await client.enqueue(queue, {}, kept);
    let runs = 0;
    const { warnings } = startWorker(
      client,
      queue,
      async (_, { signal, progress }) => {
        progress(++runs);
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_020);
        await aborted(signal);
      },
      { leaseMs: 1_000 },
    );
    await assert.rejects(job.result(), { code: "failed", message: /lease expired 3 times/ });
    assert.ok(runs <= 3, `${runs} runs`);
    assert.match(warnings.join(), /event loop was blocked/);
  });
}
