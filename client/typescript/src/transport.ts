// Failover: tries a call at each node in turn, with one idempotency key, until a node decides it or the time is up.
//
// A node gets requests only once it has answered a ping. So a node that is down, silent or untrusted leaves no doubt
// that nothing was applied. Once an attempt may have been applied, the call can fail only with `outcome_unknown`, or
// with a refusal that holds for all its attempts.
import { Endpoint, PING_MS } from "./endpoint.ts";
import { hasCode, RaftqError } from "./errors.ts";
import { stringify } from "./json.ts";
import { MAX_LOOKUP_MS, SlowLookupError } from "./lookup.ts";
import { randomId } from "./random.ts";
import type { Method } from "./routes.ts";
import { abortable, backoffMs, checkRange, sleep } from "./time.ts";
import type { CallOptions, ClientOptions } from "./types.ts";

export const LONG_POLL_MS = 20_000;
const ATTEMPT_MS = 10_000; // behind a load balancer, a ping can reach another node than the request that hangs
const MAX_TIMEOUT_MS = 240_000; // retries must end before the cluster forgets their key
const LARGE_BYTES = 2 ** 20;
const OTHER_UPLOADS_MS = 120_000; // a node replicates one large request at a time
const UPLOAD_BYTES_PER_MS = 256;
const FORGET_BATCH = 500;

/** The node has checked the idempotency key, or would have refused every attempt alike. */
const MISSING = ["not_found", "task_not_found", "schedule_not_found"];
const DEFINITIVE = ["bad_request", "invalid", "dependency", "too_large", ...MISSING];
/** Another node may have another tokens file or certificate. */
const NODE_SPECIFIC = ["unauthenticated", "untrusted_certificate", "protocol_error"];

type Options = CallOptions & {
  isKeyFresh?: boolean; // no other call has used the key, or will after a success
  waitsForUpload?: boolean; // even beyond a timeout that the user has set
};
type Attempt = ReturnType<typeof encode> & {
  key?: string;
  cluster?: string;
  timeoutMs: number;
  sendBy: number; // by `performance.now()`
  signal?: AbortSignal;
};

/** Returns the extra time that a request may take at a node that answers pings: 0 unless the request is large. */
export function uploadTimeMs(bytes: number): number {
  return bytes > LARGE_BYTES ? Math.min(OTHER_UPLOADS_MS + bytes / UPLOAD_BYTES_PER_MS, MAX_TIMEOUT_MS) : 0;
}

export class Transport {
  readonly timeoutMs: number;
  readonly #nodes: Endpoint[];
  readonly #options: ClientOptions;
  readonly #usedKeys: string[] = [];
  readonly #attempts = new Set<AbortController>();
  #current = 0;
  #isClosed = false;

  constructor(urls: string[], options: ClientOptions) {
    if (!urls?.length) throw new TypeError("the client needs the URL of at least one node");
    // As in Python, only the first URL needs its scheme.
    const scheme = /\w+:\/\//.exec(urls[0]!)?.[0] ?? "";
    const contact = { isMade: false };
    this.#nodes = urls.map(
      (url) => new Endpoint((url.includes("://") ? "" : scheme) + url.trim(), options.tls, contact),
    );
    this.#options = options;
    this.timeoutMs = options.timeoutMs ?? 5_000;
  }

  async call<R>(method: Method, path: string, fields: object = {}, options: Options = {}): Promise<R> {
    const { signal, timeoutMs = this.timeoutMs, isKeyFresh = !options.idempotencyKey } = options;
    checkRange("timeoutMs", timeoutMs, 1, MAX_TIMEOUT_MS);
    const key = method === "GET" ? undefined : checkHeader("idempotencyKey", options.idempotencyKey ?? randomId());
    let request = encode(method, path, fields);
    const waitUntil = performance.now() + request.waitMs;
    const uploadMs = uploadTimeMs(Buffer.byteLength(request.body ?? ""));
    const hasDefaultTimeout = !(options.timeoutMs ?? this.#options.timeoutMs);
    const { waitsForUpload = hasDefaultTimeout } = options;
    const lookupDeadline = performance.now() + MAX_LOOKUP_MS;
    let deadline = waitUntil + Math.min(timeoutMs + (waitsForUpload ? uploadMs : 0), MAX_TIMEOUT_MS);
    const errors: RaftqError[] = [];
    let retryUntil = deadline;
    let tryMs = ATTEMPT_MS;
    let cluster: string | undefined; // that may have applied the call; no other one knows the key
    for (let position = this.#current; ;) {
      const node = this.#nodes[position]!;
      const beganAt = performance.now();
      const attemptMs = Math.max(1, Math.min(tryMs + uploadMs + request.waitMs, deadline - beganAt));
      const attempt: Attempt = { ...request, key, cluster, signal, timeoutMs: attemptMs, sendBy: deadline };
      const reply = await this.#attempt(node, attempt);
      if (!(reply instanceof RaftqError)) {
        // After a retry, an earlier copy of the request can still arrive, so the cluster must keep the key.
        if (key && isKeyFresh && !errors.length) this.#forget(key);
        return reply as R;
      }
      signal?.throwIfAborted();
      errors.push(reply);
      // The retry of a slow read starts the same work again, so it needs more time.
      if (!key && !request.waitMs && performance.now() - beganAt > tryMs / 2) tryMs *= 2;
      if (reply.maybeApplied) cluster = attempt.cluster;
      if (reply.maybeApplied && key) deadline = Math.min(deadline, beganAt + MAX_TIMEOUT_MS);
      const pauseMs = this.#pauseMs(errors);
      if (pauseMs === undefined) throw finalError(errors, key, options);
      const next = (position + 1) % this.#nodes.length;
      if (this.#current === position) this.#current = next;
      position = next;
      retryUntil = Math.min(retryUntil, deadline, performance.now() + timeoutMs);
      if (hasDefaultTimeout && reply.cause instanceof SlowLookupError && !errors.some((error) => error.maybeApplied)) {
        retryUntil = Math.max(retryUntil, Math.min(performance.now() + timeoutMs, lookupDeadline));
        deadline = Math.max(deadline, retryUntil);
      }
      // An attempt without time for its response would turn a refusal into an unknown outcome.
      if (performance.now() + pauseMs + timeoutMs / 10 >= retryUntil) throw finalError(errors, key, options);
      await sleep(pauseMs, signal);
      const wait_ms = Math.max(1, Math.ceil(waitUntil - performance.now()));
      if (request.waitMs) request = encode(method, path, { ...fields, wait_ms });
    }
  }

  /**
   * Like `call`, but outlasts any outage. Only for requests that do no harm if repeated after their key has expired.
   */
  async persist<R>(
    method: Method,
    path: string,
    fields: object,
    options: CallOptions,
    onOutage?: (error: Error) => void,
  ): Promise<R> {
    const { signal, idempotencyKey = randomId() } = options;
    for (let retries = 0; ; retries++) {
      try {
        const callOptions = { signal, idempotencyKey, isKeyFresh: !retries, waitsForUpload: true };
        return await this.call<R>(method, path, fields, callOptions);
      } catch (error) {
        if (!(error instanceof RaftqError) || !isTransient(error)) throw error;
        if (!retries) onOutage?.(error);
        await sleep(backoffMs(retries, 100, 2_000), signal);
      }
    }
  }

  close(): void {
    this.#isClosed = true;
    for (const attempt of this.#attempts) attempt.abort();
    for (const node of this.#nodes) node.close();
  }

  /** Returns the reply or a `RaftqError`. Sets `attempt.cluster` to the cluster that gets the request. */
  async #attempt(node: Endpoint, attempt: Attempt): Promise<unknown> {
    attempt.signal?.throwIfAborted();
    if (this.#isClosed) return new RaftqError("closed", "the client is closed");
    const controller = new AbortController();
    const abort = (reason: unknown) => controller.abort(reason);
    const timeout = setTimeout(() => abort(new Error("no response in time")), attempt.timeoutMs);
    const watchdog = setInterval(() => node.checkAlive().catch(abort), PING_MS);
    attempt.signal?.addEventListener("abort", abort);
    this.#attempts.add(controller);
    let isSent = false;
    try {
      if (node.cluster === undefined) await abortable(node.checkAlive(), controller.signal);
      attempt.cluster ||= node.cluster;
      if (node.cluster && node.cluster !== attempt.cluster) throw new Error("the node is in another cluster");
      const headers = await abortable(this.#headers(attempt.key), controller.signal);
      controller.signal.throwIfAborted();
      // If this process was paused, the key may have expired, although the timeout has not fired yet.
      if (performance.now() >= attempt.sendBy) throw new Error("no response in time");
      isSent = true;
      return await node.send({ ...attempt, headers, isLongPoll: attempt.waitMs > 0 }, controller.signal);
    } catch (error) {
      if (error instanceof RaftqError) return error;
      node.cluster = undefined;
      return connectionError(node.url, error as NodeJS.ErrnoException, isSent);
    } finally {
      this.#attempts.delete(controller);
      clearTimeout(timeout);
      clearInterval(watchdog);
      attempt.signal?.removeEventListener("abort", abort);
    }
  }

  async #headers(key?: string): Promise<Record<string, string>> {
    const headers: Record<string, string> = key ? { "content-type": "application/json", "idempotency-key": key } : {};
    const { token } = this.#options;
    try {
      const secret = typeof token === "function" ? await token() : token;
      return secret ? { ...headers, authorization: `Bearer ${checkHeader("the token", secret.trim())}` } : headers;
    } catch (cause) {
      throw new RaftqError("token_unavailable", String(cause), { cause, retryable: typeof token === "function" });
    }
  }

  /** Returns the pause before the next attempt, or undefined if another attempt is useless. */
  #pauseMs(errors: RaftqError[]): number | undefined {
    const last = errors.at(-1)!;
    const count = this.#nodes.length;
    const anotherMayAccept = errors.length < count || errors.slice(-count).some(isTransient);
    if (!isTransient(last) && !(hasCode(last, ...NODE_SPECIFIC) && anotherMayAccept)) return undefined;
    if (errors.length % count) return 0;
    // A slow lookup costs no node anything, and a longer pause could miss its answer.
    const costlyRounds = Math.floor(errors.filter(({ cause }) => !(cause instanceof SlowLookupError)).length / count);
    return Math.max(
      backoffMs(Math.max(0, costlyRounds - 1), 50, 500),
      hasCode(last, "too_busy") ? (last.problem?.retry_after_ms ?? 0) : 0,
    );
  }

  /** Frees the cluster's memory for keys, which a busy client would exhaust. If this fails, the keys just expire. */
  #forget(key: string): void {
    if (this.#usedKeys.push(key) < FORGET_BATCH) return;
    this.call("POST", "/v1/forget", { keys: this.#usedKeys.splice(0) }, { isKeyFresh: false }).catch(() => {});
  }
}

function encode(method: Method, path: string, fields: object) {
  if (!path.startsWith("/")) throw new TypeError(`a path must start with a slash: ${path}`);
  if (path.includes("{id}")) {
    const { id, ...rest } = fields as { id?: string };
    if (!id) throw new TypeError(`${path} needs an id`);
    [path, fields] = [path.replace("{id}", encodeURIComponent(id)), rest];
  }
  const waitMs = Number((fields as { wait_ms?: number }).wait_ms ?? 0);
  if (method === "POST" || method === "PUT") return { method, path, waitMs, body: stringify(fields) };
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(fields)) {
    // A query cannot express an empty list, and without it the request would select everything.
    if (Array.isArray(value) && !value.length && !["prefix", "known_version"].includes(name)) {
      throw new TypeError(`${name} has no value; omit the field if it should not restrict the request`);
    }
    for (const item of [value ?? []].flat()) query.append(name, String(item));
  }
  return { method, path: query.size ? `${path}${path.includes("?") ? "&" : "?"}${query}` : path, waitMs };
}

function checkHeader(name: string, value: string): string {
  if (!/^[!-~]+$/.test(value)) throw new TypeError(`${name} must be printable ASCII without spaces`);
  return value;
}

/** A full queue can stay full for long, so the caller decides whether to wait. */
function isTransient(error: RaftqError): boolean {
  return error.retryable && error.code !== "store_full";
}

function connectionError(url: string, cause: NodeJS.ErrnoException, isSent: boolean): RaftqError {
  const isUntrusted = /CERT|UNABLE_TO_VERIFY|UNKNOWN_CA/.test(String(cause.code));
  // Not by the code: Bun 1.3 resends a request whose connection has closed, and then reports ECONNREFUSED.
  const causes = cause instanceof AggregateError ? cause.errors : [cause];
  const isUnreached = causes.every(({ syscall }) => syscall === "connect" || syscall === "getaddrinfo");
  return new RaftqError(
    isUntrusted ? "untrusted_certificate" : "connection_lost",
    `${url}: ${cause.message || cause.code}`,
    {
      cause,
      retryable: !isUntrusted,
      maybeApplied: isSent && !isUnreached,
    },
  );
}

/** Chooses the error of a call from those of its attempts. Only a write has an idempotency key. */
function finalError(errors: RaftqError[], idempotencyKey: string | undefined, options: Options): RaftqError {
  // The response of a node that accepts the client says most, and a lost connection least.
  const responses = errors.filter((error) => error.code !== "connection_lost");
  const cause = responses.findLast((error) => !hasCode(error, ...NODE_SPECIFIC)) ?? responses.at(-1) ?? errors.at(-1)!;
  if (!idempotencyKey) return Object.assign(cause, { maybeApplied: false });
  if ((cause.problem && hasCode(cause, ...DEFINITIVE)) || !errors.some((error) => error.maybeApplied))
    return Object.assign(cause, { idempotencyKey: options.idempotencyKey });
  const detail = `the call may or may not have been applied (${cause.message})`;
  return new RaftqError("outcome_unknown", detail, { cause, idempotencyKey, maybeApplied: true, retryable: true });
}
