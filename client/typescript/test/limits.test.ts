import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "../src/client.ts";
import { Snooze } from "../src/errors.ts";
import { addCost, Refusals } from "../src/limits.ts";

const snooze = new Snooze(60_000, { scope: "limit", reason: "HTTP 429" });

test("addCost adds the amounts of each unit, and refuses what a node would", () => {
  assert.deepEqual(addCost({ input: 1, output: 2 }, { input: 3, constructor: 4 }), {
    input: 4,
    output: 2,
    constructor: 4,
  });
  const invalid = [7, { Tokens: 1 }, { a: 0.5 }, { a: -1 }, { a: undefined }, { a: 1, b: 1, c: 1, d: 1, e: 1 }];
  for (const cost of invalid) assert.throws(() => addCost(undefined, cost as never), /unit|integer/);
});

test("a job that was refused before the last success holds back only itself", () => {
  const refusals = new Refusals();
  assert.equal(refusals.narrowed("oversized", snooze), snooze);
  refusals.noteSuccess("healthy", refusals.noteStart());
  const { scope, delayMs, message } = refusals.narrowed("oversized", snooze);
  assert.deepEqual([scope, delayMs, message], ["job", 60_000, "HTTP 429"]);
  assert.equal(refusals.narrowed("other", snooze), snooze);
});

test("a job that is first after each pause lets others pass", () => {
  const refusals = new Refusals();
  const scopes = Array.from({ length: 5 }, () => refusals.narrowed("oversized", snooze).scope);
  assert.deepEqual(scopes, ["limit", "limit", "job", "limit", "limit"]);
});

test("modify sends no estimate of a task that others may claim, because that needs the permission claim", async (t) => {
  const client = new Client("http://127.0.0.1:1", { claimant: "me" });
  const { mock } = t.mock.method(client, "request", async () => ({}));
  const cost = { tokens: 5 };
  const tasks = [{ queue: "/a" }, { queue: "/a", claimant: "other" }, { queue: "/a", claimant: "me" }, {}];
  await client.modify({ deletes: tasks.map((task) => ({ ...task, id: "x", version: 1, cost })) });
  const { deletes } = mock.calls[0]!.arguments[2] as unknown as { deletes: { cost?: object }[] };
  assert.deepEqual(
    deletes.map((sent) => sent.cost),
    [undefined, undefined, cost, cost],
  );
});
