import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";
import { Client, RaftqError, Reject, RetryError, Snooze } from "../src/index.ts";
import { kept, newQueue, patient, startWorker, until, urlOf } from "./support.ts";

export function producerTests(port: number): void {
  const client = new Client(urlOf(port), patient);
  const taskOf = ({ id }: { id: string }) => client.request("GET", "/v1/tasks/{id}", { id });

  test("enqueue stores its options, and omits undefined arguments", async () => {
    const options = { id: "a/b?c", priority: 3, group: "acme", headers: { user: "ada" } };
    const job = await client.enqueue(
      newQueue(),
      { a: null, b: undefined },
      { ...options, key: 7, delayMs: 1e6 / 3, keepMs: 5_000, expiresMs: 6_000 },
    );
    const task = await taskOf(job);
    assert.deepEqual(task, {
      ...task,
      ...options,
      value: { a: null },
      key: "7",
      keep_ms: 5_000,
      expires_ms: 6_000,
      at: task.created! + 333_334,
    });
    assert.equal((await client.job(job.id).status()).state, "scheduled");
    const at = new Date("2100-01-01");
    assert.equal((await taskOf(await client.enqueue(newQueue(), {}, { at }))).at, at.getTime());
  });

  test("enqueue deduplicates by key, and hashes a long key as Python does", async () => {
    const [queue, key] = [newQueue(), "é".repeat(129)];
    const first = await client.enqueue(queue, {}, { key });
    const second = await client.enqueue(queue, {}, { key });
    assert.deepEqual([first.isNew, second.isNew, second.id], [true, false, first.id]);
    const hash = createHash("sha256").update(key).digest("hex");
    assert.equal((await taskOf(first)).key, `${"é".repeat(92)} sha256:${hash}`);
    assert.ok((await client.enqueue(queue, {}, { key, ifKeyExists: "replace" })).isNew);
  });

  for (const method of ["enqueue", "start"] as const) {
    test(`maxDelayMs bounds a debounce of ${method}`, async () => {
      const queue = newQueue();
      const options = { key: "k", ifKeyExists: "replace", delayMs: 600_000, maxDelayMs: 600_000 } as const;
      const first = await taskOf(await client[method](queue, {}, options));
      await until(async () => (await client.request("GET", "/v1/time", {})).now > first.created!);
      assert.equal((await taskOf(await client[method](queue, {}, options))).at, first.at);
    });
  }

  test("enqueue on a topic gives each subscriber a job with the message's headers", async () => {
    const [topic, queues] = ["/test/raftq-topics/paid", [newQueue(), newQueue()]];
    const copies: unknown[] = [];
    for (const queue of queues) {
      await client.request("POST", "/v1/subscriptions", { topic, queue });
      startWorker(client, queue, (args, { headers }) => void copies.push([queue, args, headers]));
    }
    await client.enqueue(topic, { order: 7 }, { headers: { order: "7" } });
    await until(() => copies.length >= queues.length);
    assert.deepEqual(new Set(copies), new Set(queues.map((queue) => [queue, { order: 7 }, { order: "7" }])));
  });

  test("request finds and cancels a job by its long key", async () => {
    const [queue, key] = [newQueue(), "é".repeat(129)];
    const job = await client.enqueue(queue, {}, { key });
    const { tasks } = await client.request("GET", "/v1/tasks", { queue, key });
    assert.equal(tasks[0]?.id, job.id);
    await client.request("POST", "/v1/cancel", { queue, key });
    assert.equal((await job.status()).state, "cancelled");
  });

  test("enqueue refuses what would be stored as something else", async () => {
    const values = [NaN, new Set([1]), Promise.resolve(), new Date("soon"), Buffer.from("a"), new ArrayBuffer(1)];
    for (const args of [[1], "text", ...values.map((value) => ({ value }))]) {
      await assert.rejects(client.enqueue(newQueue(), args), TypeError);
    }
    await assert.rejects(client.enqueue(newQueue(), {}, { key: "" }), TypeError);
    await assert.rejects(client.enqueue(newQueue(), {}, { at: new Date("soon") }), TypeError);
  });

  test("every call refuses an unknown option", async () => {
    const [queue, job, typo] = [newQueue(), client.job("none"), { delay: 5 } as {}];
    const stop = AbortSignal.abort();
    const calls = [
      () => new Client(urlOf(port), typo),
      () => client.enqueue(queue, {}, typo),
      () => client.enqueueMany(queue, [{ args: {}, ...typo }]),
      () => client.enqueueMany(queue, [{ args: {} }], typo),
      () => client.start(queue, {}, typo),
      () => client.signal(queue, 1, "go", null, typo),
      () => client.update(queue, 1, "go", null, typo),
      () => client.schedule(queue, 1, "1h", {}, typo),
      () => client.unschedule(queue, 1, typo),
      () => client.work(queue, () => {}, { stop, ...typo }),
      () => client.work(queue, () => {}, { stop, backoff: typo }),
      () => client.request("GET", "/v1/time", {}, typo),
      () => client.pages("GET", "/v1/jobs", {}, typo).next(),
      () => job.status(typo),
      () => job.result(typo),
      () => job.cancel(typo),
      () => job.stream(typo).next(),
      () => new RetryError("busy", typo),
      () => new Snooze(1, typo),
    ];
    for (const call of calls) await assert.rejects(async () => call(), /TypeError: unknown option delay;/, `${call}`);
    for (const bare of [5_000, stop]) await assert.rejects(job.result(bare as {}), /must be in an object.*signal/);
  });

  test("a large float stays a number", async () => {
    const job = await client.enqueue(newQueue(), { mass: 1e20 });
    assert.deepEqual((await job.status()).arguments, { mass: 1e20 });
  });

  test("a refusal names the field", async () => {
    await assert.rejects(client.enqueue(newQueue(), {}, { delayMs: -1 }), /delay_ms/);
  });

  test("enqueueMany is atomic and keeps the order", async () => {
    const queue = newQueue();
    await assert.rejects(client.enqueueMany(queue, [{ args: {} }, { args: {}, group: "a b" }]), {
      code: "invalid",
      maybeApplied: false,
    });
    assert.deepEqual((await client.claim({ queues: [queue] })).tasks, []);
    const jobs = await client.enqueueMany(queue, [{ args: { n: 1 } }, { args: { n: 2 } }]);
    const { tasks } = await client.request("GET", "/v1/tasks", { id: jobs.map((job) => job.id) });
    assert.deepEqual(
      tasks.map((task) => task.value),
      [{ n: 1 }, { n: 2 }],
    );
    assert.deepEqual(await client.enqueueMany(queue, []), []);
  });

  test("enqueueMany refuses a repeated key", async () => {
    const job = { args: {}, key: "same" };
    await assert.rejects(client.enqueueMany(newQueue(), [job, job]), { code: "invalid", message: /key/ });
  });

  test("cancel ends a job and its dependents", async () => {
    const first = await client.enqueue(newQueue(), {});
    const second = await client.enqueue(newQueue(), {}, { after: [first.id] });
    assert.deepEqual(
      [await first.cancel(), await first.cancel(), await client.job("none").cancel()],
      [true, false, false],
    );
    await assert.rejects(second.result(), { code: "cancelled" });
  });

  test("result ends with its signal, and says that keep is missing", async () => {
    const queue = newQueue();
    const job = await client.enqueue(queue, {});
    await assert.rejects(job.result({ signal: AbortSignal.timeout(20) }), { name: "TimeoutError" });
    startWorker(client, queue, () => 1);
    await assert.rejects(job.result(), { code: "task_not_found", message: /keepMs/ });
  });

  test("result rejects if only the job's stream was kept", async () => {
    const job = await client.enqueue("/shop/is_open", {});
    await assert.rejects(job.result(), { code: "task_not_found", message: /keepMs/ });
    assert.equal(await (await client.enqueue("/shop/is_open", {}, kept)).result(), true);
  });

  test("result is null for a kept workflow that returns nothing", async () => {
    const show = await client.start("/shop/show", { tickets: 0 }, kept);
    await client.signal("/shop/show", show, "open");
    assert.equal(await show.result(), null);
  });

  test("key_prefix and since select jobs", async () => {
    const queue = newQueue();
    const { created: since } = await taskOf(await client.enqueue(queue, {}, { key: "a/1" }));
    await client.enqueue(queue, {}, { key: "b/1" });
    const filter = { queue, key_prefix: "a/" };
    assert.deepEqual((await client.request("GET", "/v1/jobs", { ...filter, since: since! + 1 })).tasks, []);
    assert.equal((await client.request("POST", "/v1/delete-tasks", { ...filter, since: since! })).count, 1);
  });

  test("a selector without a value is refused, and does not select everything", async () => {
    const queue = newQueue();
    const job = await client.enqueue(queue, {}, { group: "acme", key: 7 });
    for (const none of [null, undefined, [], () => "acme"] as any[]) {
      const calls = [
        () => client.request("GET", "/v1/history", { group: none }),
        () => client.request("GET", "/v1/jobs/{id}", { id: none }),
        () => client.request("POST", "/v1/delete-tasks", { queue, group: none }),
        () => client.pages("POST", "/v1/cancel", { queue, key: none }).next(),
        () => client.pages("POST", "/v1/cancel", { queue, key_prefix: none }).next(),
        () => client.pages("POST", "/v1/cancel", { queue, ids: none }).next(),
        () => client.unschedule(queue, "daily", { group: none }),
      ];
      for (const call of calls) await assert.rejects(call, /TypeError: \w+ has no value/, `${call}`);
    }
    await assert.rejects(client.request("GET", "/v1/queues", { exact: [] }), /TypeError: exact has no value/);
    await assert.rejects(client.request("POST", "/v1/cancel", { queue, key: "" }), { code: "invalid" });
    await assert.rejects(client.request("GET", "/v1/tasks", { queue, key: "" }), { code: "invalid" });
    await client.request("GET", "/v1/queues", { prefix: [] });
    const { state, group, key } = await job.status();
    assert.deepEqual([state, group, key], ["waiting", "acme", "7"]);
  });

  test("an action refuses any filter without a value except since, and a listing ignores it", async () => {
    const queue = newQueue();
    await client.enqueue(queue, {});
    const filtersByPath = {
      "/v1/cancel": ["err", "error", "origin", "state"],
      "/v1/requeue": ["err", "error", "origin", "state"],
      "/v1/delete-tasks": ["err", "error", "origin"],
      "/v1/move-tasks": ["err", "error", "origin"],
      "/v1/history/delete": ["text"],
    };
    for (const [path, names] of Object.entries(filtersByPath)) {
      for (const name of names) {
        for (const none of [null, undefined]) {
          const action = client.request("POST", path as "/v1/cancel", { queue, [name]: none });
          await assert.rejects(action, new RegExp(`TypeError: ${name} has no value`));
          assert.equal((await client.request("GET", "/v1/jobs", { queue, [name]: undefined })).tasks.length, 1);
        }
      }
    }
    const unset: object = { since: undefined, cursor: undefined, dry_run: undefined, force: undefined };
    assert.equal((await client.request("POST", "/v1/delete-tasks", { queue, ...unset })).count, 1);
  });

  test("signal and update refuse the id of another function's workflow", async () => {
    const show = await client.start("/shop/show", { tickets: 1 });
    await assert.rejects(client.signal("/shop/order", show, "open"), { code: "task_not_found" });
    await assert.rejects(client.update("/shop/order", show, "reserve", 1), { code: "task_not_found" });
  });

  test("a refusal keeps the caller's idempotency key", async () => {
    const refused = client.enqueue(newQueue(), {}, { group: "a b", idempotencyKey: "order-7" });
    await assert.rejects(refused, { code: "invalid", idempotencyKey: "order-7" });
  });

  test("Client reads a list of URLs as Python does", async () => {
    await new Client(`${urlOf(1)}, 127.0.0.1:${port}`, patient).request("GET", "/v1/time", {});
  });

  test("instanceof recognizes the errors of another copy of the package", async () => {
    const copy = await import(`${import.meta.dirname}/../src/errors.ts?copy`);
    class Gone extends Reject {}
    const classes = [RaftqError, Reject, RetryError, Snooze, Gone];
    const classesOf = (error: unknown) => classes.filter((type) => error instanceof type);
    assert.notEqual(copy.Reject, Reject);
    for (const type of classes.slice(0, -1)) assert.deepEqual(classesOf(new copy[type.name](1)), [type]);
    assert.deepEqual([new Gone(), new Error(), null].map(classesOf), [[Reject, Gone], [], []]);
  });

  test("integers keep their precision in arguments, results and streams", async () => {
    const queue = newQueue();
    const args = {
      id: 2n ** 60n + 1n,
      low: -(2n ** 53n) - 1n,
      safe: 2 ** 53 - 1,
      float: 1e300,
      text: ": 1152921504606846977",
    };
    const job = await client.enqueue(queue, args, kept);
    startWorker(client, queue, (args, { emit }) => (emit(args), args.id + 2n));
    assert.equal(await job.result(), args.id + 2n);
    assert.deepEqual((await job.status()).arguments, args);
    assert.deepEqual((await job.stream().next()).value.value, args);
  });

  test("pages follows a list and a bulk change to their ends", async () => {
    const queue = newQueue();
    await client.enqueueMany(
      queue,
      ["a", "b", "a", "a"].map((group) => ({ args: {}, group })),
    );
    const [filter, outcomes, states] = [{ queue, group: "a" }, [] as string[], [] as unknown[]];
    for await (const page of client.pages("POST", "/v1/cancel", filter))
      outcomes.push(...page.results.map((result) => result.outcome));
    for await (const page of client.pages("GET", "/v1/jobs", { queue, limit: 1 }))
      states.push(...page.tasks.map((task) => task.state));
    assert.deepEqual(outcomes, ["cancelled", "cancelled", "cancelled"]);
    assert.deepEqual(states.sort(), [...outcomes, "waiting"]);
  });

  test("pages lists all tasks of a queue without a cursor", async () => {
    const [queue, values] = [newQueue(), [] as unknown[]];
    await client.modify({ inserts: [1, 2, 3].map((value) => ({ queue, value })) });
    assert.equal((await client.request("GET", "/v1/tasks", { queue, limit: 2 })).more, true);
    for await (const page of client.pages("GET", "/v1/tasks", { queue, limit: 2 }))
      values.push(...page.tasks.map((task) => task.value));
    assert.deepEqual(values.sort(), [1, 2, 3]);
  });

  test("pages follows next, although each page but the last has more", async () => {
    const [queue, more] = [newQueue(), [] as unknown[]];
    await client.modify({ inserts: [1, 2, 3].map((value) => ({ queue, value, group: "a" })) });
    for await (const page of client.pages("GET", "/v1/tasks", { queue, group: "a", limit: 2 })) more.push(page.more);
    assert.deepEqual(more, [true, undefined]);
  });

  test("claim and modify handle plain tasks", async () => {
    const queue = newQueue();
    await client.modify({ inserts: [{ queue, value: "hello" }] });
    const { tasks } = await client.claim({ queues: [queue], wait_ms: 10_000 });
    assert.equal(tasks[0]!.value, "hello");
    await client.modify({ deletes: tasks });
    await assert.rejects(
      client.modify({ deletes: tasks }),
      (error: any) => error.problem.failed[0].reason === "missing",
    );
  });

  test("renew stores progress, and modify retries by the queue's settings", async () => {
    const queue = newQueue();
    await client.request("PUT", "/v1/settings", { pattern: queue, attempts: 2, backoff_ms: 1, undo_ms: 60_000 });
    await client.modify({ inserts: [{ queue }] });
    for (const expected of [queue, `${queue}/err`]) {
      const { tasks } = await client.claim({ queues: [queue], wait_ms: 10_000 });
      const { renewed } = await client.renew({ tasks: [{ ...tasks[0]!, progress: { pct: 40 } }] });
      const { id, version } = renewed[0]!;
      assert.deepEqual((await client.job(id).status()).progress, { pct: 40 });
      await client.modify({ completions: [{ id, version, error: "timed out", retry: true }] });
      assert.equal((await client.job(id).status()).error, "timed out");
      assert.equal((await client.request("GET", "/v1/tasks", { id: [id] })).tasks[0]!.queue, expected);
    }
  });

  test("schedule returns the next run, and unschedule respects the group", async () => {
    const queue = newQueue();
    const due = await client.schedule(
      queue,
      "daily",
      "0 9 * * *",
      {},
      { timezone: "Asia/Tokyo", start: new Date("2090-01-01T12:00Z"), group: "acme" },
    );
    assert.deepEqual(due, new Date("2090-01-02T00:00Z"));
    await assert.rejects(client.unschedule(queue, "daily", { group: "other" }), { code: "invalid" });
    assert.deepEqual([await client.unschedule(queue, "daily"), await client.unschedule(queue, "daily")], [true, false]);
  });

  test("start and signal drive a workflow whose child runs here", async () => {
    startWorker(client, "/shop/price", ({ count }) => count * 100);
    const order = await client.start("/shop/order", { count: 3 }, { key: 7, ...kept });
    assert.deepEqual(
      [order.isNew, (await client.start("/shop/order", { count: 4 }, { key: "7" })).isNew],
      [true, false],
    );
    assert.equal(await client.signal("/shop/order", 7, "discount", 1), true);
    assert.equal(await order.result(), 299);
    assert.equal(await client.signal("/shop/order", order, "discount", 1), false);
  });

  test("update returns the reply, and can be repeated after a timeout", async () => {
    const show = await client.start("/shop/show", { tickets: 5 });
    const error = await client.update<any>("/shop/show", show, "reserve", 2, { waitMs: 1 }).catch((error) => error);
    assert.equal(error.maybeApplied, true);
    await client.signal("/shop/show", show, "open");
    assert.equal(await client.update("/shop/show", show, "reserve", 2, { idempotencyKey: error.idempotencyKey }), 3);
    await assert.rejects(client.update("/shop/show", show, "reserve", 4), {
      code: "rejected",
      message: /3 tickets/,
      maybeApplied: false,
    });
  });

  test("close fails pending and later calls", async () => {
    const other = new Client(urlOf(port), patient);
    const job = await other.enqueue(newQueue(), {});
    const result = job.result();
    other.close();
    await assert.rejects(result, { code: "closed" });
    await assert.rejects(job.cancel(), { code: "closed", maybeApplied: false });
  });
}
