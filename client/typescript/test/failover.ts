import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Client, type ClientOptions } from "../src/index.ts";
import {
  aborted,
  cli,
  folder,
  kept,
  newQueue,
  patient,
  startNode,
  startProxy,
  startWorker,
  until,
  urlOf,
} from "./support.ts";

const CLOSED_PORT = urlOf(1);

export function failoverTests(port: number): void {
  const direct = new Client(urlOf(port), patient);
  const count = async (queue: string, client = direct) =>
    (await client.request("GET", "/v1/tasks", { queue })).tasks.length;

  test("a call that reaches only closed and silent nodes is not applied", async () => {
    const silent = await startProxy(port, "silent");
    for (const url of [CLOSED_PORT, silent.url]) {
      await assert.rejects(new Client(url, { timeoutMs: 200 }).enqueue(newQueue(), {}), {
        code: "connection_lost",
        maybeApplied: false,
        retryable: true,
      });
    }
  });

  test("a full queue is a refusal", async () => {
    const queue = newQueue();
    await direct.request("PUT", "/v1/settings", { pattern: queue, max_tasks: 1 });
    await direct.enqueue(queue, {});
    await assert.rejects(direct.enqueue(queue, {}), { code: "store_full", maybeApplied: false, retryable: true });
  });

  // Bun 1.3.11 resends the request by itself, and reports only that the second connection was refused.
  test("a lost reply is an unknown outcome, which the idempotency key resolves", async () => {
    const queue = newQueue();
    const proxy = await startProxy(port);
    const client = new Client([proxy.url, CLOSED_PORT], patient);
    await count(queue, client);
    proxy.set("crashes before a reply");
    const { code, maybeApplied, idempotencyKey } = await client
      .enqueue(queue, {}, { timeoutMs: 1_500 })
      .catch((error) => error);
    assert.deepEqual([code, maybeApplied], ["outcome_unknown", true]);
    await direct.enqueue(queue, {}, { idempotencyKey });
    assert.equal(await count(queue), 1);
  });

  test("a bulk deletion gets a time, without which a retry would delete later tasks", async () => {
    const queue = newQueue();
    const deleted = (options = {}) => direct.request("POST", "/v1/delete-tasks", { queue }, options);
    await direct.enqueue(queue, {});
    await assert.rejects(deleted({ idempotencyKey: "k" }), { code: "invalid", message: /before/ });
    assert.equal((await deleted()).count, 1);
  });

  test("a call fails over and is applied once", async () => {
    const queue = newQueue();
    const [silent, lossy] = [await startProxy(port, "silent"), await startProxy(port, "loses replies")];
    await new Client([CLOSED_PORT, silent.url, lossy.url, urlOf(port)], patient).enqueue(queue, {});
    assert.equal(await count(queue), 1);
  });

  test("a retry never goes to another cluster", async () => {
    const queue = newQueue();
    const [first, stranger] = [await startProxy(port), await startProxy(await startNode(), "down")];
    const client = new Client([first.url, stranger.url], patient);
    first.set("loses replies");
    const enqueued = client.enqueue(queue, {});
    await until(() => first.droppedReplies);
    stranger.set();
    await until(() => stranger.requests.length);
    first.set();
    await enqueued;
    assert.deepEqual([await count(queue), await count(queue, new Client(stranger.url, patient))], [1, 0]);
  });

  test("a long poll leaves a node that falls silent", async () => {
    const queue = newQueue();
    const proxy = await startProxy(port);
    const client = new Client([proxy.url, urlOf(port)], patient);
    await client.enqueue(queue, {});
    proxy.set("silent");
    assert.equal((await client.claim({ queues: [queue], wait_ms: 300_000 })).tasks.length, 1);
  });

  test("a worker, a result and a stream outlast an outage", async () => {
    const queue = newQueue();
    const proxy = await startProxy(port);
    const client = new Client(proxy.url, { timeoutMs: 1_000 });
    const finish = Promise.withResolvers<void>();
    const { warnings } = startWorker(client, queue, async (_, { emit }) => {
      emit("before");
      await finish.promise;
      emit("during");
      return "done";
    });
    const job = client.job((await direct.enqueue(queue, {}, kept)).id);
    const [result, stream] = [job.result(), job.stream()];
    const { value: first } = await stream.next();
    proxy.set("down");
    const second = stream.next();
    finish.resolve();
    await until(() => ["/v1/claim", "/v1/modify"].every((path) => warnings.join().includes(path)));
    proxy.set();
    assert.deepEqual(
      [first.value, (await second).value.value, (await stream.next()).value.type],
      ["before", "during", "end"],
    );
    assert.equal(await result, "done");
    assert.equal((await job.stream({ after: first.cursor }).next()).value.value, "during");
    assert.equal(await (await direct.enqueue(queue, {}, kept)).result(), "done");
  });

  test("a worker that cannot renew aborts the handler, and does not overlap it with the next run", async () => {
    const queue = newQueue();
    const proxy = await startProxy(port);
    const job = await direct.enqueue(queue, {}, kept);
    const events: string[] = [];
    await direct.request("PUT", "/v1/settings", { pattern: queue, max_lease_ms: 300 });
    startWorker(new Client(proxy.url, patient), queue, async (_, { signal }) => {
      if (events.push("start") > 1) return "complete";
      proxy.set("down");
      await aborted(signal);
      await direct.request("PUT", "/v1/settings", { pattern: queue, max_lease_ms: 600_000 });
      // Change the version, or the pending renewal would race with the next claim.
      const { tasks } = await direct.claim({ queues: [queue], wait_ms: 60_000 });
      await direct.modify({ changes: [{ id: job.id, version: tasks[0]!.version, delay_ms: 0 }] });
      proxy.set();
      await until(
        async () => (await direct.request("GET", "/v1/tasks/{id}", { id: job.id })).claims! > tasks[0]!.claims!,
      );
      await job.status(); // gives a second run the time to start
      events.push(signal.reason.code);
      return "partial";
    });
    assert.equal(await job.result(), "complete");
    assert.deepEqual(events, ["start", "lease_lost", "start"]);
  });

  // HAProxy 2.6 in HTTP mode keeps the request to the node open when its client hangs up.
  test("a stopped worker takes no job although a proxy keeps its claim open", async () => {
    const queue = newQueue();
    const proxy = await startProxy(port, "ignores hang-ups");
    const worker = startWorker(new Client(proxy.url, patient), queue, () => {});
    await until(async () => JSON.stringify(await direct.request("GET", "/v1/workers", {})).includes(`"${queue}"`));
    await worker.stop();
    const job = await direct.enqueue(queue, {});
    assert.equal((await job.status()).state, "waiting");
  });

  test("a stopping worker releases a job whose claim it has not seen", async () => {
    const queue = newQueue();
    const proxy = await startProxy(port, "withholds a reply");
    const job = await direct.enqueue(queue, {});
    const worker = startWorker(new Client(proxy.url, patient), queue, () => {});
    await until(() => proxy.droppedReplies);
    await worker.stop();
    assert.equal((await job.status()).state, "waiting");
  });
}

export function securityTests(): void {
  test("a node with mutual TLS and tokens accepts only the right credentials", async () => {
    cli("cert", "dev", "n1");
    const token = cli("token", "new", "web", "--grant", "insert:/test/*", "--file", "tokens.toml");
    const path = (name: string) => join(folder, "raftq-certs", name);
    const port = await startNode(
      "--tls-cert",
      path("n1.pem"),
      "--tls-key",
      path("n1.key"),
      "--tls-ca",
      path("ca.pem"),
      "--tokens",
      "tokens.toml",
    );
    const [ca, cert, key] = ["ca.pem", "n1.pem", "n1.key"].map((name) => readFileSync(path(name)));
    const client = (options: ClientOptions) =>
      new Client(`https://127.0.0.1:${port}`, { ...patient, token, tls: { ca, cert, key }, ...options });
    const enqueue = (options: ClientOptions) => client(options).enqueue(newQueue(), {});

    await enqueue({});
    let calls = 0;
    await enqueue({ token: async () => (calls++ ? token : assert.fail("the identity provider is down")) });
    await assert.rejects(enqueue({ token: "wrong" }), { code: "unauthenticated", maybeApplied: false });
    await assert.rejects(enqueue({ tls: { cert, key } }), { code: "untrusted_certificate", maybeApplied: false });
    await assert.rejects(enqueue({ tls: { ca }, timeoutMs: 200 }), { maybeApplied: false });
    await assert.rejects(
      client({}).work(newQueue(), () => {}),
      { code: "forbidden" },
    );
  });

  test("Client refuses a URL that it cannot use, without quoting it", () => {
    for (const url of ["raftq://host:7979", "https://secret@host", "https://user:secret", "host:7677", ""]) {
      assert.throws(() => new Client(url), {
        message: /^a node's URL must be like \S+ or \S+; raftq:\/\/ is only for Python$/,
      });
    }
    assert.throws(() => new Client("http://host", { tls: {} }), /https/);
  });
}
