// The option `backoff` of a worker.

import { checkOptions } from "./options.ts";
import { backoffMs, checkRange } from "./time.ts";
import type { WorkOptions } from "./types.ts";

const MAX_DOUBLED_MS = 3_600_000;
const MAX_DELAY_MS = 10 * 365 * 86_400_000; // a node refuses a longer one

const isList = (backoff: unknown): backoff is readonly number[] => Array.isArray(backoff);

export function checkBackoff(backoff: WorkOptions["backoff"]): void {
  if (isList(backoff)) {
    if (!backoff.length) throw new RangeError("backoff needs at least one delay");
    for (const delayMs of backoff) checkRange("each delay of backoff", delayMs ?? NaN, 0, MAX_DELAY_MS);
  } else {
    checkOptions(backoff, ["baseMs", "maxMs"]);
    checkRange("baseMs", backoff?.baseMs, 0, MAX_DELAY_MS);
    checkRange("maxMs", backoff?.maxMs, 0);
  }
}

/** Returns the delay of a job after `retries` earlier retries, with its jitter. */
export function retryDelayMs(retries: number, backoff: WorkOptions["backoff"] = {}): number {
  if (isList(backoff)) return backoff[Math.min(retries, backoff.length - 1)]! * (1 - Math.random() / 10);
  const { baseMs = 1_000, maxMs = Math.max(baseMs, MAX_DOUBLED_MS) } = backoff;
  return backoffMs(retries, baseMs, maxMs);
}
