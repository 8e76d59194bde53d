// Runs the job of `shop.py` until SIGTERM.
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "../../../client/typescript/src/index.ts";

const raftq = new Client(process.env.RAFTQ_URL!);
const stop = new AbortController();
process.on("SIGTERM", () => stop.abort());

async function charge({ order, duration_ms }: any): Promise<void> {
  console.log(`ran ${order}`);
  await sleep(duration_ms);
}

await raftq.work("/shop/charge", charge, { concurrency: 16, attempts: 1, stop: stop.signal });
raftq.close();
