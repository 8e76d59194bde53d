// One run of a job: calls the handler, keeps the lease, stores progress and output, and commits the outcome.
//
// Most writes change the task's version, so a run makes one at a time (`#write`). The version also fences the commit:
// if another worker has claimed the job, the node refuses it. An aborted handler may have skipped work, so the reason
// for the abort replaces its result.
import { createHash } from "node:crypto";
import { retryDelayMs } from "./backoff.ts";
import { serial } from "./batch.ts";
import { hasCode, RaftqError, Reject, RetryError, Snooze } from "./errors.ts";
import { snapshot, stringify } from "./json.ts";
import { addCost, type Refusals, refundOf } from "./limits.ts";
import { postponingOtherRejections } from "./rejections.ts";
import { AttemptLog, errorText, snoozeReason } from "./text.ts";
import { sleep, wholeMs } from "./time.ts";
import { uploadTimeMs } from "./transport.ts";
import type { Cost, Handler, RunningJob, WorkOptions } from "./types.ts";
import type * as wire from "./wire.ts";

const MAX_ATTEMPT = 2 ** 31 - 1; // the highest `attempt` that a node accepts
const MAX_PROGRESS_BYTES = 300;
const MAX_STREAM_BYTES = 16 * 2 ** 20;
const EVENT_BYTES = 33; // what a chunk counts in a stream besides its value
const MAX_EMIT_CHUNKS = 500;
const MAX_EMIT_BYTES = 256 * 1024;
const EMIT_MS = 50;
const PROGRESS_MS = 1_000;
const STUCK_MS = 10_000; // after a timeout
const MAX_ALONE_WAIT_MS = 60_000; // a suspect then runs beside the slow jobs, because its wait holds back all claims
const MAX_INCOMPATIBLE_MS = 3_600_000; // a deploy is over by then
const NOT_A_JOB = "was started as a workflow, which only a Python worker can run";
const UNSTORABLE = "the handler has run, but its outcome cannot be stored";
const DEFAULT_ATTEMPTS = 20;

/** The handler has run, but a full store has refused its result. */
class NoRoomError extends RetryError {}

/** What a run needs from its worker. Requests outlast outages, and a reply can also list the tasks of other runs. */
export interface Services {
  handler: Handler;
  options: WorkOptions;
  refusals: Refusals;
  modify(request: wire.ModifyRequest, bytes?: number): Promise<wire.ModifyReply>;
  renew(task: wire.Target, leaseMs?: number): Promise<wire.RenewReply>;
  inUploadTurn(upload: () => Promise<void>): Promise<void>;
  warn(message: string): void;
  onStuck(detail: string): void;
}

type ErrorCode = wire.JobCompletion["error_code"];
type Value = ReturnType<typeof snapshot>;
type Outcome = { result: Value } | { error: unknown; code?: ErrorCode } | { change: Partial<wire.Change> };
const RELEASE = { change: { delay_ms: 0 } };

export class Run {
  isStuck = false; // the handler has ignored its timeout
  readonly #task: wire.Task;
  readonly #services: Services;
  readonly #claimSentAt: number; // by `performance.now()`
  readonly #controller = new AbortController();
  readonly #abandoned = Promise.withResolvers<void>();
  readonly #timers = new Map<string, NodeJS.Timeout>();
  readonly #write = serial();
  readonly #log = new AttemptLog();
  readonly #output = { unsent: [] as Value[], offset: 0, bytes: 0, error: undefined as unknown };
  #lastProgressText?: string; // as JSON, because the handler can change `lastProgress` in place
  #progress?: Value & { isStored?: boolean };
  #cost?: Cost; // replaces the task's estimate when the run ends
  #phase: "handling" | "flushing" | "committing" = "handling";
  #isLost = false;

  constructor(task: wire.Task, services: Services, claimSentAt: number) {
    this.#task = task;
    this.#services = services;
    this.#claimSentAt = claimSentAt;
    // The reply to a retried claim can be old. If the clocks differ instead, an early renewal does no harm.
    this.#keepLease(performance.now(), (task.at - Date.now()) / 3);
  }

  /** Runs the job once `previous` has ended, and a suspect once it `isAlone`. Never rejects. */
  async execute(onHandled: () => void, previous?: Promise<void>, isAlone?: () => boolean): Promise<void> {
    await previous;
    const unstarted = await this.#beforeStart(isAlone);
    if (unstarted) this.#cost = refundOf(this.#task.cost);
    const run = async () => {
      const outcome = unstarted ?? (await this.#callHandler());
      onHandled();
      await this.#store(outcome);
    };
    if (unstarted || !isAlone) return run();
    await postponingOtherRejections(run, (reason) =>
      this.#warn(`may finish before an unhandled rejection of other code ends this process: ${errorText(reason)}`),
    );
  }

  async #store(outcome: Outcome): Promise<void> {
    this.#phase = "flushing";
    clearTimeout(this.#timers.get("timeout"));
    try {
      while (this.#output.unsent.length) await this.#write(() => this.#storeOutput());
      await this.#write(() => this.#storeProgress());
      const commit = () => this.#write(() => this.#commit(outcome));
      await (uploadTimeMs(resultBytes(outcome)) ? this.#services.inUploadTurn(commit) : commit());
    } catch (error) {
      this.#stopTimers();
      this.#warn(`may run again, because its outcome was not confirmed: ${error}`);
    }
  }

  abort(code: "cancelled" | "lease_lost" | "timed_out" | "shutdown", detail: string): void {
    this.#controller.abort(new RaftqError(code, detail));
  }

  /** Stops waiting for a handler that ignores its aborted signal. */
  abandon(): void {
    this.#abandoned.resolve();
  }

  /** Returns the outcome of a task that must not start. Its first claim does not count, so that it can still expire. */
  async #beforeStart(isAlone?: () => boolean): Promise<Outcome | undefined> {
    const { kind, claims, expired_leases = 0 } = this.#task;
    const { stop, attempts } = this.#services.options;
    const unclaim = { delay_ms: 0, expired_leases, reset_claims: claims === 1 };
    if (kind === "workflow") {
      this.#warn(NOT_A_JOB);
      return { change: { ...unclaim, ...incompatible(this.#task, attempts) } };
    }
    if (this.#isLeaseOverdue()) await this.#write(() => this.#renew()).catch(() => this.#lose());
    const mayStart = () => !stop?.aborted && !this.#controller.signal.aborted;
    if (isAlone && mayStart()) {
      this.#warn(`runs alone in this process, because ${expired_leases} consecutive leases have expired`);
      // If another job crashes the process during the wait, that only restores the count.
      await this.#write(() => this.#change({ expired_leases: expired_leases - 1 }));
      const deadline = performance.now() + MAX_ALONE_WAIT_MS;
      while (mayStart() && !isAlone() && performance.now() < deadline) await sleep(20);
      await this.#write(() => this.#change({ expired_leases }));
    }
    return mayStart() ? undefined : { change: unclaim };
  }

  async #callHandler(): Promise<Outcome> {
    const { handler, refusals } = this.#services;
    const { timeoutMs = 0 } = this.#services.options;
    const { signal } = this.#controller;
    const args = this.#task.value;
    const timedOut = `timed out after ${timeoutMs / 1_000} s`;
    const beganAt = refusals.noteStart();
    try {
      if (typeof args !== "object" || !args || Array.isArray(args))
        throw new Reject("the job's value is not a JSON object");
      if (timeoutMs) this.#setTimer("timeout", timeoutMs, () => this.#timeOut(timedOut));
      const result = await Promise.race([handler(args, this.#runningJob()), this.#abandoned.promise]);
      signal.throwIfAborted();
      refusals.noteSuccess(this.#task.id, beganAt);
      try {
        return { result: snapshot(result) };
      } catch (cause) {
        return this.#withoutResult(cause);
      }
    } catch (error) {
      if (!signal.aborted) return { error: error instanceof Snooze ? this.#afterSnooze(error) : error };
      return hasCode(signal.reason, "timed_out") ? { error: new RetryError(timedOut), code: "timed_out" } : RELEASE;
    }
  }

  /** Returns the snooze to commit. The node refunds the estimate only for a snooze of the limit, not a narrowed one. */
  #afterSnooze(snooze: Snooze): Snooze {
    const narrowed = snooze.scope === "limit" ? this.#services.refusals.narrowed(this.#task.id, snooze) : snooze;
    if (narrowed !== snooze) this.#cost ??= refundOf(this.#task.cost);
    return narrowed;
  }

  #charge(cost: Cost): void {
    if (this.#phase !== "handling") throw new Error("the job has ended, so it cannot charge any more");
    this.#cost = addCost(this.#cost, cost);
  }

  #timeOut(detail: string): void {
    this.abort("timed_out", detail);
    this.#setTimer("timeout", STUCK_MS, () => {
      this.isStuck = true;
      this.#warn("ignores its timeout, so all workers of this process stop");
      this.#services.onStuck(`job ${this.#task.id} has ${detail}, and only the end of this process stops its handler`);
    });
  }

  #runningJob(): RunningJob {
    const { id, created, attempt = 0, key, group, headers = {}, job_header = {} } = this.#task;
    const { progress } = job_header as Record<string, unknown>;
    if (progress !== undefined) this.#lastProgressText = stringify(progress);
    return {
      id,
      attempt,
      key,
      group,
      headers,
      get uniqueId() {
        return createHash("sha256").update(`${id}\n${created}`).digest("hex").slice(0, 32);
      },
      lastProgress: progress,
      signal: this.#controller.signal,
      progress: (value) => this.#setProgress(snapshot(value)),
      emit: (chunk) => this.#emit(snapshot(chunk)),
      charge: (cost) => this.#charge(cost),
      log: (message, level = "INFO") => this.#log.add(message, level),
    };
  }

  // The lease

  /** Plans the next renewal, and aborts the handler if none succeeds in time. The queue can limit a lease's length. */
  #keepLease(grantedAt: number, renewInMs = Infinity): void {
    const leaseMs = this.#task.at - this.#task.modified!;
    this.#writeLater("renewal", Math.min(renewInMs, grantedAt + leaseMs / 3 - performance.now()), () => this.#renew());
    this.#setTimer("expiry", grantedAt + leaseMs - performance.now(), () => this.#phase === "handling" && this.#lose());
  }

  /**
   * Returns whether the lease has run out, as after a pause of this process. Only the wall clock can tell that from a
   * long wait for the job. It may differ from the cluster's time, so it counts only if the claim is older than a lease.
   */
  #isLeaseOverdue(): boolean {
    const { at, modified } = this.#task;
    return Date.now() >= at && performance.now() - this.#claimSentAt >= at - modified!;
  }

  async #renew(leaseMs?: number): Promise<void> {
    const { id, version } = this.#task;
    const sentAt = performance.now();
    const task = (await this.#services.renew({ id, version }, leaseMs)).renewed.find((task) => task.id === id);
    if (!task) return this.#lose();
    const { at, modified, cancelled } = task;
    Object.assign(this.#task, { version: task.version, at, modified, cancelled });
    // A cancelled job is renewed until its handler ends, so that the next job with its key does not overlap it.
    if (cancelled) this.abort("cancelled", cancelled);
    this.#keepLease(sentAt);
  }

  /** Changes the task within its lease, and returns whether that has succeeded. Never rejects. */
  async #change(fields: Partial<wire.Change>): Promise<boolean> {
    const { id, version, cancelled } = this.#task;
    if (this.#isLost || cancelled) return false;
    try {
      const { changed } = await this.#services.modify({ changes: [{ id, version, ...fields }] });
      this.#task.version = changed.find((task) => task.id === id)!.version;
      return true;
    } catch (error) {
      if (hasCode(error, "dependency")) await this.#renew().catch(() => this.#lose());
      else this.#warn(`could not be updated: ${error}`);
      return false;
    }
  }

  #lose(): void {
    if (this.#isLost) return;
    this.#isLost = true;
    this.#warn("has lost its lease: the event loop was blocked, the cluster was unreachable, or the job was removed");
    this.abort("lease_lost", "the worker no longer holds the job");
  }

  // Progress and output

  #setProgress(progress: Value): void {
    if (progress.bytes > MAX_PROGRESS_BYTES)
      throw new RangeError(`the progress has ${progress.bytes} bytes; the limit is ${MAX_PROGRESS_BYTES}`);
    // A write shows that the run is alive. It would hide a stuck poller that only repeats its last run's progress.
    const isStored = !this.#progress && stringify(progress.value) === this.#lastProgressText;
    this.#writeLater("progress", this.#progress ? PROGRESS_MS : 0, () => this.#storeProgress());
    this.#progress = { ...progress, isStored };
  }

  async #storeProgress(): Promise<void> {
    const progress = this.#progress;
    if (!progress || progress.isStored) return;
    // A change would reset `expired_leases`, and a job that crashes its workers would then never be dead-lettered.
    const job_header = { ...(this.#task.job_header as object), progress: progress.value };
    progress.isStored = await this.#change({ job_header, expired_leases: this.#task.expired_leases });
  }

  #emit(chunk: Value): void {
    const output = this.#output;
    if (this.#phase !== "handling") throw new Error("the job has ended, so it cannot emit any more");
    output.bytes += EVENT_BYTES + chunk.bytes;
    if (output.bytes > MAX_STREAM_BYTES)
      output.error ??= new Reject(`one attempt emits too much: max_stream_bytes is ${MAX_STREAM_BYTES}`);
    if (output.error) throw output.error;
    output.unsent.push(chunk);
    this.#writeLater("output", output.offset ? EMIT_MS : 0, () => this.#storeOutput());
    this.#writeLater("cancellation", PROGRESS_MS, () => this.#renew()); // a reader who cancels expects a prompt end
  }

  /** Stores one batch of chunks. After a refusal the rest is dropped, so that the stream has no gap. */
  async #storeOutput(): Promise<void> {
    const output = this.#output;
    let count = 0;
    let bytes = 0;
    while (count < Math.min(output.unsent.length, MAX_EMIT_CHUNKS) && bytes < MAX_EMIT_BYTES)
      bytes += output.unsent[count++]!.bytes;
    if (!count) return;
    const chunks = output.unsent.splice(0, count).map((chunk) => chunk.value);
    try {
      await this.#services.modify({ emits: [{ ...this.#streamEnd(), chunks }] }, bytes);
      output.offset += count;
      if (output.unsent.length) this.#writeLater("output", 0, () => this.#storeOutput());
    } catch (error) {
      output.error = hasCode(error, "store_full") ? new Snooze(60_000, { reason: "the store is full" }) : error;
      output.unsent = [];
      if (hasCode(error, "dependency")) await this.#renew();
    }
  }

  #streamEnd(): wire.Emit {
    return { id: this.#task.id, claims: this.#task.claims!, offset: this.#output.offset };
  }

  // The outcome

  async #commit(outcome: Outcome, isFallback = false): Promise<void> {
    this.#stopTimers();
    const hasReturned = "result" in outcome || ("change" in outcome && outcome.change.complete);
    if (this.#output.error && hasReturned) outcome = { error: this.#output.error };
    if ("error" in outcome && !(outcome.error instanceof Snooze)) this.#report(outcome.error);
    const leaseMs = this.#task.at - this.#task.modified!;
    const waitForRoomUntil = performance.now() + leaseMs / 3;
    while (!this.#isLost) {
      // A renewal during the upload would change the version that the commit expects.
      const uploadMs = uploadTimeMs(resultBytes(outcome));
      if (uploadMs) await this.#renew(Math.max(leaseMs, uploadMs));
      if (this.#isLost) return;
      const { cancelled } = this.#task;
      if (cancelled) outcome = RELEASE;
      try {
        await this.#services.modify(this.#modification(outcome), resultBytes(outcome));
        return;
      } catch (error) {
        if (hasCode(error, "store_full") && "result" in outcome && performance.now() > waitForRoomUntil) {
          return this.#commit({ error: new NoRoomError(UNSTORABLE, { cause: error }) });
        } else if (hasCode(error, "store_full")) {
          await sleep(Math.min(1_000, leaseMs / 3));
          await this.#renew();
        } else if (hasCode(error, "dependency") && !cancelled) {
          await this.#renew(); // tells a cancelled job from a lost one
          if (!this.#task.cancelled) this.#lose();
        } else if (hasCode(error, "invalid", "bad_request") && this.#cost) {
          // The outcome matters more than the cost, which a cluster refuses until it is upgraded.
          this.#warn(`is committed again without its cost: ${error}`);
          this.#cost = undefined;
        } else if (hasCode(error, "too_large", "invalid", "bad_request") && !isFallback) {
          return this.#commit("result" in outcome ? this.#withoutResult(error) : unstorable(error), true);
        } else throw error;
      }
    }
  }

  /** A result that cannot be stored fails its job only if a caller or a workflow could read it. */
  #withoutResult(cause: unknown): Outcome {
    if (this.#task.keep_ms || this.#task.parent) return unstorable(cause);
    return { change: { complete: true, result: { omitted: errorText(cause).split("\n")[0] } } };
  }

  #isLastAttempt(error: unknown): boolean {
    const { attempts = DEFAULT_ATTEMPTS } = this.#services.options;
    // A store can stay full for longer than the default attempts last, and must still finish its work.
    if (error instanceof NoRoomError && attempts === DEFAULT_ATTEMPTS) return false;
    return error instanceof Reject || (attempts > 0 && (this.#task.attempt ?? 0) + 1 >= attempts);
  }

  #report(error: unknown): void {
    const [job, isLast] = [this.#runningJob(), this.#isLastAttempt(error)];
    const when = `in attempt ${job.attempt + 1}`;
    this.#warn(`has failed ${isLast ? `permanently ${when}` : `${when}, and will be retried`}: ${errorText(error)}`);
    const callHook = async () => this.#services.options.onError?.(error, job, isLast);
    callHook().catch((cause) => this.#warn(`could not be reported to onError: ${errorText(cause)}`));
  }

  #modification(outcome: Outcome): wire.ModifyRequest {
    const { id, version, claims, attempt = 0 } = this.#task;
    const target = { id, version, log: this.#log.text(), cost: this.#cost };
    if ("result" in outcome) return { completions: [{ ...target, result: outcome.result.value }] };
    if ("change" in outcome) return { changes: [{ ...target, ...outcome.change }] };

    const { error, code = error instanceof Reject ? "rejected" : undefined } = outcome;
    if (error instanceof Snooze) {
      const reason = snoozeReason(error);
      // Without a delay or a snooze, a job keeps its place. That is for one that a deploy interrupts.
      const isHandover = error.scope === "job" && this.#services.options.stop?.aborted;
      const scope = isHandover ? {} : { snooze: error.scope, snooze_reason: reason };
      // A job that has saved its progress continues from there, so its output stays valid.
      const keepsOutput = this.#progress?.isStored && !this.#output.error;
      return {
        changes: [{ ...target, ...scope, delay_ms: wholeMs(error.delayMs), status: reason && { reason, claims } }],
        emits: keepsOutput && this.#output.offset ? [{ ...this.#streamEnd(), mark: "keep" }] : [],
      };
    }
    if (this.#isLastAttempt(error)) return { completions: [{ ...target, error: errorText(error), error_code: code }] };
    const { backoff } = this.#services.options;
    const delayMs = (error instanceof RetryError ? error.delayMs : undefined) ?? retryDelayMs(attempt, backoff);
    const failures = Math.min(attempt + 1, MAX_ATTEMPT);
    return { changes: [{ ...target, attempt: failures, err: errorText(error), delay_ms: wholeMs(delayMs) }] };
  }

  // Timers, which last until the commit

  #stopTimers(): void {
    this.#phase = "committing";
    for (const timer of this.#timers.values()) clearTimeout(timer);
  }

  #setTimer(name: string, delayMs: number, callback: () => void): void {
    clearTimeout(this.#timers.get(name));
    if (this.#phase !== "committing") this.#timers.set(name, setTimeout(callback, Math.max(0, Math.round(delayMs))));
  }

  /** Plans a write, unless one with this name is already waiting. */
  #writeLater(name: string, delayMs: number, write: () => Promise<void>): void {
    if (this.#timers.has(name)) return;
    this.#setTimer(name, delayMs, () => {
      void this.#write(async () => {
        this.#timers.delete(name);
        if (this.#isLost || this.#phase === "committing") return;
        await write().catch((error) => {
          this.#warn(`could not renew its lease: ${error}`); // the other writes handle their own refusals
          this.#writeLater("renewal", 1_000, () => this.#renew());
        });
      });
    });
  }

  #warn(message: string): void {
    this.#services.warn(`job ${this.#task.id} ${message}`);
  }
}

function resultBytes(outcome: Outcome): number {
  return "result" in outcome ? outcome.result.bytes : 0;
}

/** A retry would repeat the work and fail in the same way. */
function unstorable(cause: unknown): Outcome {
  return { error: new Reject(UNSTORABLE, { cause }), code: hasCode(cause, "too_large") ? "too_large" : "rejected" };
}

/** Leaves a workflow to other workers, as Python's do: a deploy may be turning the function into a workflow. */
function incompatible({ queue, modified = 0, job_header = {} }: wire.Task, attempts?: number): Partial<wire.Change> {
  const { incompatible_since: stored, ...header } = job_header as Record<string, unknown>;
  const since = Number.isSafeInteger(stored) ? (stored as number) : modified;
  const change = { reason_code: "incompatible", err: `the job ${NOT_A_JOB}`, job_header: header } as const;
  if (modified - since >= MAX_INCOMPATIBLE_MS && attempts !== 0) return { ...change, queue: `${queue}/err` };
  const delay_ms = Math.min(Math.max(modified - since, 1_000), 60_000);
  return { ...change, delay_ms, job_header: { ...header, incompatible_since: since } };
}
