import assert from "node:assert/strict";
import { test } from "node:test";
import { parse, stringify } from "../src/json.ts";

const LARGE = 2n ** 60n + 1n;

test("parse returns a bigint only for an integer that a number would round", () => {
  const numbers = [2 ** 53 - 1, 1 - 2 ** 53, 2n ** 53n, -(2n ** 53n) - 1n, 10n ** 400n, 1e21, 0.12345678901234568];
  const strings = [`${LARGE}`, `[${LARGE}]`, `", ${LARGE},`, "\\", '\\"'];
  const items = [...numbers, ...strings, null];
  for (const first of items) {
    assert.equal(parse(stringify(first)), first);
    for (const second of items) {
      const value = [first, { [String(first)]: second, ["__proto__"]: LARGE }, second];
      assert.deepEqual(parse(stringify(value)), value);
    }
  }
  assert.deepEqual(parse(`[\n${LARGE}\t, ${LARGE}.0, ${LARGE}e0, 1e-${LARGE}]`), [LARGE, 2 ** 60, 2 ** 60, 0]);
});

test("parse limits a bigint to 4,300 digits", () => {
  assert.deepEqual(parse(`[${10n ** 4_299n}, ${10n ** 4_300n}]`), [10n ** 4_299n, Infinity]);
});

test("parse reads a text once, and without a reviver, which is many times slower", () => {
  const [original, argumentCounts] = [JSON.parse, [] as number[]];
  JSON.parse = (...args) => (argumentCounts.push(args.length), original(...args));
  try {
    parse(`["order 1234567890123456", ${LARGE}]`);
  } finally {
    JSON.parse = original;
  }
  assert.deepEqual(argumentCounts, [1]);
});
