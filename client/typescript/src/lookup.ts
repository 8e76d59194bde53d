// Name lookups that outlive the attempts to connect, so that a slow resolver only delays a connection.
// The rules and times are those of the Python client, whose `system/name_lookup.py` explains them.
import dns from "node:dns";
import type { LookupFunction } from "node:net";
import { abortable } from "./time.ts";

const SLOW_MS = 900; // how long attempts wait for a lookup: less than a ping's timeout, which would hide the cause
const SLOW_WITH_ANSWER_MS = 250;
const MAX_ANSWER_AGE_MS = 30_000;
export const MAX_LOOKUP_MS = 30_000;

/** The lookup continues, so a retry can succeed. */
export class SlowLookupError extends Error {
  readonly syscall = "getaddrinfo"; // as in Node's own errors, this shows that nothing was sent
}

/** Returns the `lookup` option for the connections to one host. */
export function sharedLookup(): LookupFunction {
  let pending: Promise<void> | undefined;
  let beganAt = 0;
  let last: { error: Error | null; addresses: dns.LookupAddress[]; at: number } | undefined;
  const recent = () => (last && performance.now() - last.at < MAX_ANSWER_AGE_MS ? last : undefined);

  function start(host: string, options: dns.LookupOptions): Promise<void> {
    beganAt = performance.now();
    return new Promise((resolve) =>
      dns.lookup(host, { ...options, all: true }, (error, addresses) => {
        last = { error, addresses, at: performance.now() };
        resolve();
      }),
    );
  }

  return async (host, options, callback) => {
    pending ??= start(host, options).finally(() => (pending = undefined));
    const leftMs = beganAt + (recent() ? SLOW_WITH_ANSWER_MS : SLOW_MS) - performance.now();
    await abortable(pending, AbortSignal.timeout(Math.max(0, Math.ceil(leftMs)))).catch(() => {});
    const answer = recent();
    if (!answer)
      callback(new SlowLookupError(`the DNS lookup of ${host} has not finished; check the name servers`), []);
    else if (answer.error || options.all) callback(answer.error, answer.addresses);
    else callback(null, answer.addresses[0]!.address, answer.addresses[0]!.family);
  };
}
