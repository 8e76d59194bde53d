// The source of idempotency keys and claimant names.
import { randomUUID } from "node:crypto";

/**
 * Returns a UUID. By default, Node.js 22 buffers the randomness of the next 128, so copies of a process that are restored
 * from one snapshot would send the same keys, and a node would take one copy's request for a retry of the other's.
 */
export function randomId(): string {
  return randomUUID({ disableEntropyCache: true });
}
