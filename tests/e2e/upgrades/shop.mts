// The TypeScript half of shop.py: a worker with the argument "work", and otherwise a customer.
// SHOP_PACKAGE is the package's index.ts, in either version.
import assert from "node:assert/strict";
import { appendFileSync } from "node:fs";

const { RAFTQ_URL, SHOP_PACKAGE, SHOP_RUNS, SHOP_TURN } = process.env;
const { Client } = await import(SHOP_PACKAGE!);
const raftq = new Client(RAFTQ_URL, { timeoutMs: 120_000 });
const turn = Number(SHOP_TURN);

async function work(): Promise<void> {
  const stop = new AbortController();
  process.once("SIGTERM", () => stop.abort());
  const label = ({ order, action }: { order: string; action: string }) => {
    appendFileSync(SHOP_RUNS!, JSON.stringify([order, action, turn, SHOP_PACKAGE]) + "\n");
    return action;
  };
  await raftq.work("/shop/label", label, { stop: stop.signal });
}

function place(placedIn: number) {
  const name = `typescript-${placedIn}`;
  return raftq.start("/shop/order", { name, turn: placedIn }, { key: name });
}

async function finishPreviousTurn(): Promise<void> {
  const name = `typescript-${turn - 1}`;
  const placed = await place(turn - 1);
  assert.equal(placed.isNew, false);
  await raftq.signal("/shop/order", name, "thanks", "thank you");
  assert.equal(await raftq.update("/shop/order", name, "approve", 1, { waitMs: 120_000 }), 611);
  assert.equal(await placed.result(), `${name} unload, thank you`);
}

async function useJobs(): Promise<void> {
  const job = await raftq.enqueue("/shop/count", { to: 3 }, { keepMs: 3_600_000 });
  const chunks = [];
  for await (const event of job.stream()) if (event.type === "chunk") chunks.push(event.value);
  assert.deepEqual([chunks, await job.result()], [[0, 1, 2], 3]);
  const later = await raftq.enqueue("/shop/count", { to: 0 }, { delayMs: 3_600_000 });
  assert.deepEqual([(await later.status()).state, await later.cancel()], ["scheduled", true]);
}

if (process.argv.includes("work")) {
  await work();
} else {
  await useJobs(); // first, because its result shows that the Python worker has stored the functions' options
  if (!process.argv.includes("--last")) await place(turn);
  if (turn) await finishPreviousTurn();
}
raftq.close();
