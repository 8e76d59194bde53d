// The names of each call's options. Plain JavaScript has no compiler that would notice `delay` for `delayMs`.

export const CALL = ["idempotencyKey", "timeoutMs", "signal"] as const;
const RUN = ["priority", "group", "headers", "keepMs", "expiresMs"] as const;
export const INSERT = ["key", "ifKeyExists", "delayMs", "maxDelayMs", "at", "after", "afterNeeds", ...RUN] as const;
export const SIGNAL = ["signalId", "by", ...CALL] as const;
export const SCHEDULE = ["timezone", "start", "end", "jitterMs", "overlap", ...RUN, ...CALL] as const;
export const WORK = [
  "concurrency",
  "attempts",
  "backoff",
  "timeoutMs",
  "leaseMs",
  "stop",
  "drainMs",
  "logger",
  "onError",
] as const;

/** Throws a `TypeError` for an option that is not in `names`. A call compiles only if `names` has all those of `T`. */
export function checkOptions<T extends object, Name extends keyof T>(
  options: T | undefined,
  names: readonly Name[] & (keyof T extends Name ? unknown : never),
): void {
  if (options === undefined) return;
  // Unlike `typeof`, this also refuses a bare Date or AbortSignal.
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new TypeError(`options must be in an object, with any of: ${names.join(", ")}`);
  }
  const unknown = Object.keys(options).find((name) => !names.includes(name as Name));
  if (unknown) throw new TypeError(`unknown option ${unknown}; expected one of: ${names.join(", ")}`);
}

const SELECTORS = ["group", "key", "key_prefix", "id", "ids", "queue", "path"];
const ACTIONS = ["/v1/cancel", "/v1/requeue", "/v1/delete-tasks", "/v1/move-tasks", "/v1/history/delete"];
// Every other field of an action counts as a selector, so that a new filter is checked too.
const OPTIONAL_IN_ACTIONS = ["since", "before", "cursor", "to", "force", "max_results", "claimant", "dry_run"];

/** Throws a `TypeError` for a selector that the request would omit, so that it would apply to all tenants or jobs. */
export function checkSelectors(fields: object = {}, path = ""): void {
  for (const [name, value] of Object.entries(fields)) {
    const isSelector = ACTIONS.includes(path) ? !OPTIONAL_IN_ACTIONS.includes(name) : SELECTORS.includes(name);
    if (isSelector && (typeof value === "function" || ![value ?? []].flat().length))
      throw new TypeError(`${name} has no value; omit the field if it should not restrict the request`);
  }
}
