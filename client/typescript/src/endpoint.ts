// HTTP requests to one node, and pings that tell a slow node from a dead one.
// It uses `node:http`, because `fetch` has no portable option for certificates.
import http from "node:http";
import https from "node:https";
import { RaftqError } from "./errors.ts";
import { parse } from "./json.ts";
import { sharedLookup } from "./lookup.ts";
import type { ClientOptions } from "./types.ts";
import type { ProblemDetails } from "./wire.ts";

export const PING_MS = 1_000;
const IDLE_MS = 50_000; // a node closes an idle connection after 75 s, and many load balancers after 60 s

type Request = { method: string; path: string; body?: string; headers?: Record<string, string>; isLongPoll?: boolean };
type Response = { status: number; headers: http.IncomingHttpHeaders; text: string };
/** Whether a node has responded at any URL of a client, which proves that the URLs are right. */
type Contact = { isMade: boolean };

export class Endpoint {
  readonly url: string;
  /** The id of the node's cluster; undefined before the first ping and after a failure. */
  cluster?: string;
  readonly #protocol: typeof http | typeof https;
  readonly #pooled: http.Agent;
  readonly #unlimited: http.Agent; // for long polls and pings, which must neither fill the pool nor wait for it
  #ping?: Promise<void>;
  #pingTimeoutMs = PING_MS;
  #respondedAt = 0;
  readonly #contact: Contact;

  constructor(url: string, tls: ClientOptions["tls"], contact: Contact) {
    this.#contact = contact;
    // The message omits the URL, which may contain a secret.
    if (!/^https?:\/\/[^@?#]+$/.test(url) || !URL.canParse(url))
      throw new TypeError(
        "a node's URL must be like http://HOST:7677 or https://HOST:7677; raftq:// is only for Python",
      );
    this.url = new URL(url).href.replace(/\/$/, "");
    this.#protocol = url.startsWith("https:") ? https : http;
    if (tls && this.#protocol === http) throw new TypeError("the option tls needs https:// URLs");
    const options = { lookup: sharedLookup(), ...(tls as https.AgentOptions), keepAlive: true, timeout: IDLE_MS };
    this.#pooled = new this.#protocol.Agent({ ...options, maxSockets: 64 });
    this.#unlimited = new this.#protocol.Agent(options);
  }

  /** Rejects unless the node has just responded, or answers a ping. Concurrent callers share the ping. */
  async checkAlive(): Promise<void> {
    if (this.cluster !== undefined && performance.now() - this.#respondedAt < PING_MS / 2) return;
    await (this.#ping ??= this.#sendPing().finally(() => (this.#ping = undefined)));
  }

  async #sendPing(): Promise<void> {
    const began = performance.now();
    try {
      const { headers } = await this.#exchange(
        { method: "GET", path: "/livez" },
        this.#unlimited,
        AbortSignal.timeout(this.#pingTimeoutMs),
      );
      this.cluster = String(headers["x-raftq-cluster"] ?? "");
    } finally {
      // Allow more time after a slow ping, or an overloaded cluster would seem dead.
      this.#pingTimeoutMs = Math.ceil(Math.min(PING_MS + 2 * (performance.now() - began), 8 * PING_MS));
    }
  }

  /** Returns the reply. Throws a `RaftqError` for an error response, and any other error if there is no response. */
  async send(request: Request, signal: AbortSignal): Promise<unknown> {
    const { status, headers, text } = await this.#exchange(
      request,
      request.isLongPoll ? this.#unlimited : this.#pooled,
      signal,
    );
    const type = headers["content-type"] ?? "no content type";
    if (status === 200 && type.startsWith("application/json")) return parse(text);
    const problem = type.startsWith("application/problem+json") ? (parse(text) as ProblemDetails) : undefined;
    // Some proxies write problem documents too, but without `retryable`.
    if (problem?.code && typeof problem.retryable === "boolean") {
      const maybeApplied = status >= 500 && problem.code !== "unavailable";
      const detail = problem.field ? `${problem.detail} (at ${problem.field})` : problem.detail;
      throw new RaftqError(problem.code, detail, { retryable: problem.retryable, maybeApplied, problem });
    }
    // A proxy has responded, perhaps after passing the request on.
    // Traefik answers 404 until it has loaded its routes. But so does the server behind a wrong URL, permanently.
    const mayBeRestarting = status === 404 && this.#contact.isMade;
    throw new RaftqError(
      status === 413 ? "too_large" : "protocol_error",
      `${this.url} responded with ${status} (${type})`,
      {
        retryable: status >= 500 || status === 408 || status === 429 || mayBeRestarting,
        maybeApplied: status >= 500 || status < 300,
      },
    );
  }

  #exchange({ method, path, headers, body }: Request, agent: http.Agent, signal: AbortSignal): Promise<Response> {
    return new Promise((resolve, reject) => {
      const request = this.#protocol.request(this.url + path, { method, headers, agent }, (response) => {
        let text = "";
        response.setEncoding("utf8").on("error", reject);
        response.on("data", (chunk) => (text += chunk));
        response.on("end", () => {
          signal.removeEventListener("abort", abort);
          this.#respondedAt = performance.now();
          this.#contact.isMade ||= "x-raftq-node" in response.headers;
          resolve({ status: response.statusCode!, headers: response.headers, text });
        });
      });
      const abort = () => {
        reject(signal.reason);
        request.destroy();
      };
      signal.addEventListener("abort", abort);
      request.on("error", reject).end(body);
    });
  }

  close(): void {
    this.#pooled.destroy();
    this.#unlimited.destroy();
  }
}
