// Real nodes from the checkout's `.venv`, and a proxy that injects faults.
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import net from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Client, Handler, WorkOptions } from "../src/index.ts";

const checkout = join(import.meta.dirname, "../../..");
const bin = join(checkout, ".venv/bin");
export const folder = mkdtempSync(join(tmpdir(), "raftq-"));
const env = { PATH: process.env.PATH, XDG_CONFIG_HOME: folder, PYTHONPATH: checkout };

/** Client options with which no call times out on a slow machine. */
export const patient = { timeoutMs: 60_000 };
export const kept = { keepMs: 3_600_000 };

const cleanups: (() => unknown)[] = [() => rmSync(folder, { recursive: true })];
after(async () => {
  for (const cleanup of cleanups.reverse()) await cleanup();
});

process.on("SIGTERM", () => process.exit(1)); // the runner's timeout, after which no child may remain

export function cli(...args: string[]): string {
  return execFileSync(join(bin, "raftq"), args, { cwd: folder, env, encoding: "utf8", stdio: "pipe" });
}

export function startProgram(name: string, args: string[], variables = {}) {
  const child = spawn(join(bin, name), args, {
    cwd: folder,
    env: { ...env, ...variables },
    stdio: ["ignore", "pipe", "inherit"],
  });
  const exited = once(child, "exit");
  process.on("exit", () => child.kill("SIGKILL"));
  cleanups.push(() => child.kill("SIGKILL") && exited);
  return child;
}

/** Returns the HTTP port of a new single-node cluster. */
export async function startNode(...flags: string[]): Promise<number> {
  const addresses = ["--http", "--text", "--peer"].flatMap((flag) => [flag, "127.0.0.1:0"]);
  const node = startProgram("raftqd", [
    ...addresses,
    "--data-dir",
    mkdtempSync(join(folder, "data-")),
    "--log-level",
    "error",
    ...flags,
  ]);
  for await (const line of createInterface(node.stdout)) return Number(/ http=\S+:(\d+)/.exec(line)![1]);
  throw new Error("the node has not started");
}

let queues = 0;
export const newQueue = () => `/test/function${queues++}`;
export const urlOf = (port: number) => `http://127.0.0.1:${port}`;
export const aborted = async (signal: AbortSignal) => signal.aborted || once(signal, "abort");

export async function until(condition: () => unknown): Promise<void> {
  for (const deadline = Date.now() + 60_000; !(await condition()); await sleep(10)) {
    if (Date.now() > deadline) throw new Error(`timed out: ${condition}`);
  }
}

export function startWorker(client: Client, queue: string, handler: Handler, options: WorkOptions = {}) {
  const controller = new AbortController();
  const warnings: string[] = [];
  const logger = { warn: (message: string) => warnings.push(message) };
  const defaults = { backoff: { baseMs: 1 }, leaseMs: 600_000, drainMs: 60_000 }; // which outlast any stall
  const stopped = client.work(queue, handler, { ...defaults, logger, stop: controller.signal, ...options });
  const stop = () => (controller.abort(), stopped);
  cleanups.push(stop);
  return { stop, warnings };
}

type Fault = "down" | "silent" | "loses replies" | "withholds a reply" | "crashes before a reply" | "ignores hang-ups";

/** Stands in for a node. The faults of replies apply only to POST requests, after the node has applied them. */
export async function startProxy(port: number, fault?: Fault) {
  const sockets = new Set<net.Socket>();
  const proxy = {
    url: "",
    requests: [] as string[],
    droppedReplies: 0,
    set(next?: Fault) {
      fault = next;
      if (fault === "down") for (const socket of sockets) socket.destroy();
    },
  };
  const server = net.createServer((client) => {
    if (fault === "down") return client.destroy();
    const node = net.connect(port, "127.0.0.1");
    let request = "";
    sockets.add(client);
    client.on("error", () => {}).on("close", () => (fault === "ignores hang-ups" ? node.unref() : node.destroy()));
    node.on("error", () => {}).on("close", () => client.end());
    client.on("data", (data) => {
      const head = /^(GET|POST) \S+/.exec(String(data));
      if (head) proxy.requests.push((request = head[0]));
      if (fault !== "silent") node.write(data);
    });
    node.on("data", (data) => {
      if (!fault || fault === "ignores hang-ups" || request.startsWith("GET")) return client.write(data);
      proxy.droppedReplies++;
      node.pause();
      if (fault === "crashes before a reply") server.close();
      if (fault === "withholds a reply") fault = undefined;
      else client.destroy();
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  cleanups.push(() => (proxy.set("down"), server.close()));
  proxy.url = urlOf((server.address() as net.AddressInfo).port);
  return proxy;
}
