// The error of a failed call, and the errors that a handler throws to choose the outcome of its job.
import { checkOptions } from "./options.ts";
import { checkRange } from "./time.ts";
import type { ProblemDetails } from "./wire.ts";

type Details = Partial<Pick<RaftqError, "retryable" | "maybeApplied" | "idempotencyKey" | "problem">> & {
  cause?: unknown;
};

export class RaftqError extends Error {
  override name = "RaftqError";
  /**
   * The node's code, such as `forbidden`, or one that the method documents. Without a node's response, it is
   * `outcome_unknown`, `connection_lost`, `untrusted_certificate`, `protocol_error`, `token_unavailable` or `closed`.
   */
  readonly code: string;
  /** Whether the same call can succeed later. */
  readonly retryable: boolean;
  /** If false, the call has changed nothing. If true, repeat it only with `idempotencyKey`. */
  readonly maybeApplied: boolean;
  /** The key that you gave to a write. If you gave none, the random one of a call that may have been applied. */
  readonly idempotencyKey?: string;
  /** The node's response. */
  readonly problem?: ProblemDetails;

  constructor(code: string, detail: string, details: Details = {}) {
    super(`${code}: ${detail}`, details);
    this.code = code;
    this.retryable = details.retryable ?? false;
    this.maybeApplied = details.maybeApplied ?? false;
    this.idempotencyKey = details.idempotencyKey;
    this.problem = details.problem;
  }
}

export function hasCode(error: unknown, ...codes: string[]): boolean {
  return error instanceof RaftqError && codes.includes(error.code);
}

/** Fails the job without further attempts. */
export class Reject extends Error {
  override name = "Reject";
}

/** Fails this attempt. The next one, if any is left, starts after `delayMs` instead of the backoff. */
export class RetryError extends Error {
  override name = "RetryError";
  readonly delayMs?: number;

  constructor(message?: string, options: { delayMs?: number; cause?: unknown } = {}) {
    super(message, options);
    checkOptions(options, ["delayMs", "cause"]);
    this.delayMs = checkRange("delayMs", options.delayMs, 0);
  }
}

/**
 * Runs the job again after `delayMs`, without a failure. `scope` also holds back other jobs, for up to a day: those of
 * its `group` or `queue`, all that use its shared `limit`, or with `limit_group` only those of them in its group.
 * These two refund the job's `cost`, unless it has charged something. A job that snoozes the limit again, although
 * another job of its worker has succeeded since, holds back only itself.
 */
export class Snooze extends Error {
  override name = "Snooze";
  readonly delayMs: number;
  readonly scope: "job" | "group" | "queue" | "limit_group" | "limit";

  constructor(delayMs: number, options: { scope?: Snooze["scope"]; reason?: string } = {}) {
    super(options.reason);
    checkOptions(options, ["scope", "reason"]);
    this.delayMs = checkRange("delayMs", Number(delayMs), 0);
    this.scope = options.scope ?? "job";
  }
}

// A process can have two copies of the package, so `instanceof` looks for a symbol that they share.
for (const [name, type] of Object.entries({ RaftqError, Reject, RetryError, Snooze })) {
  const brand = Symbol.for(`raftq.${name}`);
  Object.defineProperty(type.prototype, brand, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(this: Function, error: unknown): boolean {
      // An application's subclass inherits this method, and must match only its own instances.
      return this === type ? brand in Object(error) : this.prototype.isPrototypeOf(error);
    },
  });
}
