import assert from "node:assert/strict";
import crypto from "node:crypto";
import { readdirSync, readFileSync } from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { test } from "node:test";
import { randomId } from "../src/random.ts";

test("randomId does not use the buffer of Node.js", (t) => {
  const { mock } = t.mock.method(crypto, "randomUUID");
  syncBuiltinESMExports();
  assert.notEqual(randomId(), randomId());
  assert.deepEqual(mock.calls[0]!.arguments, [{ disableEntropyCache: true }]);
});

test("randomId differs even if the generator repeats itself, as in a restored snapshot", (t) => {
  t.mock.method(crypto, "randomUUID", () => "00000000-0000-4000-8000-000000000000");
  syncBuiltinESMExports();
  let nanoseconds = 0n;
  t.mock.method(process.hrtime, "bigint", () => nanoseconds++);
  assert.notEqual(randomId(), randomId());
});

test("randomId is the only source of keys", () => {
  const read = (name: string) => readFileSync(new URL(`../src/${name}`, import.meta.url), "utf8");
  const users = readdirSync(new URL("../src", import.meta.url)).filter((name) => read(name).includes("randomUUID("));
  assert.deepEqual(users.sort(), ["json.ts", "random.ts"]); // json.ts makes a marker that is never sent
});
