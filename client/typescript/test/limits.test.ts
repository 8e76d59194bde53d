import assert from "node:assert/strict";
import { test } from "node:test";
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
