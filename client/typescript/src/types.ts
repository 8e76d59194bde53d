// The public options and types. Durations are milliseconds, and fractions are rounded up.
// Options admit `undefined` for projects with `exactOptionalPropertyTypes`, which `tsc --init` turns on.
import type * as wire from "./wire.ts";

/** An app without generated types. `raftq schema` describes a Python app in this shape. */
export type AnyApp = Record<string, { kind: any; args: any; result: any }>;
type Field<T, Name> = T[Name & keyof T];
/** The names of an app's functions of one kind, such as `/shop/resize`. */
export type Names<App, Kind> = { [F in keyof App]: Field<App[F], "kind"> extends Kind ? F : never }[keyof App] & string;
export type Args<App, F> = Field<Field<App, F>, "args">;
export type Result<App, F> = Field<Field<App, F>, "result">;

export interface ClientOptions {
  /** A function is called before each request, so it can rotate the token. */
  token?: string | (() => string | Promise<string>) | undefined;
  /** PEM text: the authority that has signed the nodes' certificates, and the client's own for mutual TLS. */
  tls?: { ca?: string | Uint8Array; cert?: string | Uint8Array; key?: string | Uint8Array } | undefined;
  /**
   * The time for a call with all its retries, in addition to a long poll's wait; at most 240,000. Default: 5,000, and
   * two to four minutes for a request above 1 MiB while its node responds. A slow DNS lookup extends the default to
   * at most 30,000.
   */
  timeoutMs?: number | undefined;
  /** The name under which this client holds tasks, which no other may use. Default: `HOST.PID.RANDOM`. */
  claimant?: string | undefined;
}

export interface CallOptions {
  /** Calls with the same key are applied once within four minutes. Default: a random key. */
  idempotencyKey?: string | undefined;
  timeoutMs?: number | undefined;
  /** Rejects the call with the signal's reason. An aborted write may have been applied. */
  signal?: AbortSignal | undefined;
}

export type Key = string | number | bigint;

/** Whole amounts of up to four units that budgets count, such as `{ tokens: 1200 }`. */
export type Cost = Record<string, number>;

export interface RunOptions {
  /** A 32-bit integer. Higher values run first, unless the function has another `order`. Default: 0. */
  priority?: number | undefined;
  /** The tenant, for fair scheduling and limits. */
  group?: string | undefined;
  /** Context for the job and its children, such as a user's id or a `traceparent`: up to 64 strings. */
  headers?: Record<string, string> | undefined;
  /** How long the job and its result are kept after it has finished. Default: the function's `keep`. */
  keepMs?: number | undefined;
  /** Cancels the job unless it starts within this time after it was due. Default: the function's `expires`. */
  expiresMs?: number | undefined;
}

export interface EnqueueOptions extends RunOptions {
  id?: string | undefined;
  /** Deduplicates: while a job of the function has this key, you get that job. */
  key?: Key | undefined;
  ifKeyExists?: wire.Insert["if_key_exists"];
  delayMs?: number | undefined;
  /** Bounds a debounce with `ifKeyExists: "replace"` and `delayMs`: the job is due this long after the first call. */
  maxDelayMs?: number | undefined;
  at?: Date | number | undefined;
  /**
   * The ids of jobs that must succeed first, or with `afterNeeds: "end"` only end.
   * A job that no longer exists counts as succeeded, even if it has expired without running.
   * If it was replaced in the last five minutes, the job waits for the replacement.
   */
  after?: string[] | undefined;
  afterNeeds?: wire.Insert["after_needs"];
  /** The estimate that each start charges to the budgets of the function's shared limit. A missing unit counts as 1. */
  cost?: Cost | undefined;
}

export interface StartOptions extends Omit<EnqueueOptions, "id" | "cost"> {
  ifKeyExists?: "keep" | "replace" | undefined;
}

export interface SignalOptions extends CallOptions {
  /** Of the signals with the same name and id, a workflow uses only the first. Default: the idempotency key. */
  signalId?: string | undefined;
  /** The person for whom you act, for the workflow's timeline. */
  by?: string | undefined;
}

export interface ScheduleOptions extends RunOptions, CallOptions {
  /** The zone of a cron expression, such as `Europe/Berlin`. Default: UTC. */
  timezone?: string | undefined;
  start?: Date | number | undefined;
  end?: Date | number | undefined;
  jitterMs?: number | undefined;
  /** If false, a run is skipped while the last one is unfinished. */
  overlap?: boolean | undefined;
}

export interface WorkOptions {
  /** How many jobs run at once. Default: 10. */
  concurrency?: number | undefined;
  /** After this many failures, a job is dead-lettered; 0 means never. Default: 20, which take about six hours. */
  attempts?: number | undefined;
  /**
   * `baseMs` is the longest delay before the first retry (default: 1,000). It doubles up to `maxMs` (default: an hour,
   * or `baseMs` if that is longer). An array gives the delay of each retry in milliseconds, and its last one repeats.
   * Jitter shortens a delay by up to half, or one from an array by up to a tenth.
   */
  backoff?: { baseMs?: number; maxMs?: number } | readonly number[] | undefined;
  /** Aborts `job.signal`, and fails the attempt. A handler that runs 10 s longer stops all workers. Default: none. */
  timeoutMs?: number | undefined;
  /** A handler must not block the event loop for this long. Default: 30,000. */
  leaseMs?: number | undefined;
  /** Stops the worker gracefully. */
  stop?: AbortSignal | undefined;
  /** How long running jobs have after `stop`. They are then released without a failure. Default: 20,000. */
  drainMs?: number | undefined;
  /** Gets failed attempts, lost leases and outages. Default: `console`. */
  logger?: { warn(message: string): void } | undefined;
  /** Gets the error of each failed attempt, for an error tracker. `isLast` says that no retry follows. Not awaited. */
  onError?: ((error: unknown, job: RunningJob, isLast: boolean) => unknown) | undefined;
}

export type LogLevel = "DEBUG" | "INFO" | "WARNING" | "ERROR" | "CRITICAL";

export interface RunningJob {
  readonly id: string;
  /** Unique to this job and stable across its retries: an idempotency key for other services. */
  readonly uniqueId: string;
  /** The number of failed runs before this one. */
  readonly attempt: number;
  readonly key?: string;
  readonly group?: string;
  readonly headers: Record<string, string>;
  /** The progress that an earlier run has stored. */
  readonly lastProgress: unknown;
  /** Once it aborts, the result is discarded. `reason.code` is `cancelled`, `lease_lost`, `timed_out` or `shutdown`. */
  readonly signal: AbortSignal;
  /** Sets the progress: up to 300 bytes of JSON. The latest value is stored once a second, and at the end. */
  progress(value: unknown): void;
  /** Appends JSON to the job's stream, up to 16 MiB per attempt. The job succeeds only if every chunk is stored. */
  emit(chunk: unknown): void;
  /** Reports the real cost of this run. Calls add up, and replace the estimate of their units, however the run ends. */
  charge(cost: Cost): void;
  /** Adds up to 500 characters to the attempt's log in the job history, which keeps the last 4 KiB. */
  log(message: string, level?: LogLevel): void;
}

type Returned<R> = null extends R ? R | void : R;
export type Handler<A = any, R = any> = (args: A, job: RunningJob) => Returned<R> | Promise<Returned<R>>;
