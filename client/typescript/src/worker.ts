// Claims jobs for the free slots with one long poll, and drains at the end.
//
// A slot is free once its handler has ended, so the next claim overlaps the commit (`scripts/bench.d/peers/typescript.py`).
// If commits fall behind, claims wait for them.
//
// A crash lets the leases of all jobs in the process expire. So a job with several expired leases is a suspect, and
// runs alone: all workers of the process stop claiming until it has ended, and release further suspects.
import { setMaxListeners } from "node:events";
import { setImmediate } from "node:timers/promises";
import { checkBackoff } from "./backoff.ts";
import { batched, serial } from "./batch.ts";
import { hasCode, RaftqError } from "./errors.ts";
import { Refusals } from "./limits.ts";
import { checkOptions, WORK } from "./options.ts";
import { randomId } from "./random.ts";
import { Run, type Services } from "./run.ts";
import { printable } from "./text.ts";
import { abortable, checkRange, MAX_TIMER_MS, sleep, wholeMs } from "./time.ts";
import { LONG_POLL_MS, type Transport } from "./transport.ts";
import type { Handler, WorkOptions } from "./types.ts";
import type * as wire from "./wire.ts";

const MAX_CLAIM = 100;
const MAX_BATCHED_BYTES = 8 * 1024; // so that a full batch does not wait behind large requests
const CLEANUP_MS = 1_000; // after the drain, for aborted handlers to end
const WITHDRAW_MS = 1_000; // for the reply to a claim that `forget` has ended
const SUSPECT_EXPIRED_LEASES = 2;

const workers = new Set<Worker>();
let suspectEnded: Promise<void> | undefined;

export class Worker {
  readonly #transport: Transport;
  readonly #claimant: string;
  readonly #queue: string;
  readonly #options: WorkOptions & { stop: AbortSignal };
  readonly #services: Services;
  readonly #runs = new Set<Run>();
  readonly #latestRuns = new Map<string, Promise<void>>(); // by job id
  readonly #halt = new AbortController(); // ends all requests
  readonly #failure = new AbortController(); // stops the worker with an error
  #poll?: AbortController; // ends the current claim
  #busySlots = 0;
  #wake = () => {};

  constructor(transport: Transport, claimant: string, queue: string, handler: Handler, options: WorkOptions) {
    if (typeof handler !== "function") throw new TypeError("the handler must be a function");
    checkOptions(options, WORK);
    checkBackoff(options.backoff);
    for (const name of ["concurrency", "leaseMs"] as const) checkRange(name, options[name], 1, MAX_TIMER_MS);
    for (const name of ["attempts", "timeoutMs", "drainMs"] as const) checkRange(name, options[name], 0, MAX_TIMER_MS);
    this.#transport = transport;
    this.#claimant = claimant;
    this.#queue = queue;
    this.#options = { ...options, stop: AbortSignal.any([this.#failure.signal, options.stop ?? []].flat()) };
    setMaxListeners(0, this.#halt.signal);

    const modify = (parts: wire.ModifyRequest[]) =>
      this.#post<wire.ModifyReply>("/v1/modify", {
        changes: parts.flatMap((part) => part.changes ?? []),
        completions: parts.flatMap((part) => part.completions ?? []),
        emits: parts.flatMap((part) => part.emits ?? []),
      });
    const modifyInBatch = batched(modify);
    const renew = (tasks: wire.Target[], leaseMs = options.leaseMs) =>
      this.#post<wire.RenewReply>("/v1/renew", { tasks, lease_ms: wholeMs(leaseMs) });
    const renewInBatch = batched(renew);
    this.#services = {
      handler,
      options: this.#options,
      refusals: new Refusals(),
      modify: (part, bytes = 0) => (bytes > MAX_BATCHED_BYTES ? modify([part]) : modifyInBatch(part)),
      renew: (task, leaseMs) => (leaseMs ? renew([task], leaseMs) : renewInBatch(task)),
      inUploadTurn: serial(),
      warn: (message) => (options.logger ?? console).warn(`raftq ${queue}: ${printable(message)}`),
      onStuck: (detail) => {
        for (const worker of workers) worker.#failure.abort(new RaftqError("handler_stuck", detail));
        this.#wake();
      },
    };
  }

  async run(): Promise<void> {
    const { concurrency = 10, stop } = this.#options;
    stop.onabort = () => this.#poll?.abort();
    workers.add(this);
    try {
      while (!stop.aborted) {
        const free = Math.floor(Math.min(concurrency - this.#busySlots, 2 * concurrency - this.#runs.size));
        if (suspectEnded) {
          await abortable(suspectEnded, stop);
        } else if (free) {
          this.#poll = new AbortController();
          const sentAt = performance.now();
          for (const task of await this.#claim(Math.min(free, MAX_CLAIM), this.#poll.signal)) this.#start(task, sentAt);
          this.#poll = undefined;
        } else {
          await abortable(new Promise<void>((resolve) => (this.#wake = resolve)), stop);
          await setImmediate(); // slots often become free together
        }
      }
    } catch (error) {
      if (!stop.aborted) throw error;
    } finally {
      await this.#drain();
      workers.delete(this);
    }
    // The first rejection usually ends the process, so it waits until the other workers have drained.
    while ([...workers].some((worker) => worker.#failure.signal.aborted)) await sleep(20);
    this.#failure.signal.throwIfAborted();
  }

  async #claim(limit: number, signal: AbortSignal): Promise<wire.Task[]> {
    const claim = { claimant: this.#claimant, queues: [this.#queue], limit, lease_ms: wholeMs(this.#options.leaseMs) };
    const idempotencyKey = randomId();
    const connection = new AbortController();
    const request = { ...claim, wait_ms: LONG_POLL_MS };
    const poll = this.#post<wire.ClaimReply>("/v1/claim", request, connection.signal, idempotencyKey);
    try {
      return (await abortable(poll, signal)).tasks;
    } catch (error) {
      if (signal.aborted) {
        const withdrawn = this.#withdraw(claim, idempotencyKey, poll).finally(() => connection.abort());
        return withdrawn.catch(() => []);
      }
      if (!hasCode(error, "store_full")) throw error;
      await sleep(1_000, this.#options.stop);
      return [];
    }
  }

  /** Ends a waiting claim, and returns the jobs that it got, which would otherwise wait for their leases. */
  async #withdraw(claim: object, idempotencyKey: string, poll: Promise<wire.ClaimReply>): Promise<wire.Task[]> {
    // The reply may have been lost. The key returns its jobs, so use it before `forget` deletes it.
    const replay = { ...claim, wait_ms: 1 };
    const { tasks } = await this.#transport.call<wire.ClaimReply>("POST", "/v1/claim", replay, { idempotencyKey });
    if (tasks.length) return tasks;
    // Closing the connection is not enough, because a proxy such as HAProxy keeps its request to the node open.
    await this.#transport.call("POST", "/v1/forget", { keys: [idempotencyKey] });
    return (await abortable(poll, AbortSignal.timeout(WITHDRAW_MS))).tasks;
  }

  #start(task: wire.Task, claimSentAt: number): void {
    const run = new Run(task, this.#services, claimSentAt);
    this.#busySlots++;
    const freeSlot = () => {
      this.#busySlots--;
      this.#wake();
    };
    const isSuspect = (task.expired_leases ?? 0) >= SUSPECT_EXPIRED_LEASES;
    const isAlone = () =>
      [...workers].every((worker) => !worker.#poll && worker.#runs.size === (worker === this ? 1 : 0));
    if (isSuspect && suspectEnded) run.abort("shutdown", "another suspect runs first");
    // After a lost lease, the worker can get a job that it is still running. The new run then waits for the old one.
    const ended = run.execute(freeSlot, this.#latestRuns.get(task.id), isSuspect ? isAlone : undefined).finally(() => {
      this.#runs.delete(run);
      if (this.#latestRuns.get(task.id) === ended) this.#latestRuns.delete(task.id);
      this.#wake();
    });
    this.#runs.add(run);
    this.#latestRuns.set(task.id, ended);
    if (isSuspect && !suspectEnded) {
      suspectEnded = ended.finally(() => (suspectEnded = undefined));
      for (const worker of workers) worker.#poll?.abort();
    }
  }

  async #drain(): Promise<void> {
    await this.#waitForRuns(this.#options.drainMs ?? 20_000, () => [...this.#runs].every((run) => run.isStuck));
    for (const run of this.#runs) run.abort("shutdown", "the worker is stopping");
    await this.#waitForRuns(CLEANUP_MS);
    for (const run of this.#runs) run.abandon();
    await this.#waitForRuns(this.#transport.timeoutMs); // for their jobs to be released
    this.#halt.abort(new Error("the worker has stopped"));
  }

  async #waitForRuns(timeoutMs: number, isDone = () => !this.#runs.size): Promise<void> {
    if (isDone()) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, timeoutMs);
    this.#wake = () => isDone() && resolve();
    await promise;
    clearTimeout(timer);
  }

  #post<R>(path: string, fields: object, signal = this.#halt.signal, idempotencyKey?: string): Promise<R> {
    const onOutage = (error: Error) => this.#services.warn(`retrying ${path} until it succeeds: ${error.message}`);
    const request = { claimant: this.#claimant, ...fields };
    return this.#transport.persist("POST", path, request, { signal, idempotencyKey }, onOutage);
  }
}
