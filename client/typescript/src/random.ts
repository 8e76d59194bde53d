// The source of idempotency keys and claimant names.
import { randomUUID } from "node:crypto";

/**
 * Returns a UUID. By default, Node.js 22 buffers the randomness of the next 128, so copies of a process that are restored
 * from one snapshot would send the same keys, and a node would take one copy's request for a retry of the other's.
 * Such copies also share the state of OpenSSL's generator, so the last twelve digits are the clock's nanoseconds.
 */
export function randomId(): string {
  const nanoseconds = process.hrtime.bigint().toString(16).padStart(12, "0");
  return randomUUID({ disableEntropyCache: true }).slice(0, -12) + nanoseconds.slice(-12);
}
