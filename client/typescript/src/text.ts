// The texts that a run stores: its error, its log, and the reason for a snooze. Each is cut to the node's limit.
import { inspect } from "node:util";
import { Reject, RetryError, type Snooze } from "./errors.ts";
import type { LogLevel } from "./types.ts";

const MAX_ERROR_BYTES = 16 * 1024;
const MAX_CAUSES = 8;
const MAX_REASON_BYTES = 200;
const MAX_MESSAGE_CHARS = 500;
const MAX_LOG_BYTES = 4_096 - 40; // leaves room for the count of dropped lines

/** Returns a headline with the chain of causes, and the stacks. It omits other properties, which can hold secrets. */
export function errorText(error: unknown): string {
  const errors = new Set([error]); // the loop also visits those that it adds
  for (const link of errors) {
    const causes = link instanceof Error ? [link instanceof AggregateError ? link.errors : [], link.cause].flat() : [];
    for (const cause of causes) if (cause !== undefined && errors.size < MAX_CAUSES) errors.add(cause);
  }
  const chain = [...errors];
  const stacks = chain.flatMap((link) => (link instanceof Error && !isDeliberate(link) && link.stack) || []);
  return truncate([chain.map(headline).join("; caused by "), ...stacks].join("\n\n"), MAX_ERROR_BYTES);
}

function isDeliberate(error: Error): boolean {
  return (error instanceof Reject || error instanceof RetryError) && error.message !== "";
}

function headline(error: unknown): string {
  if (!(error instanceof Error)) return inspect(error, { depth: 0, breakLength: Infinity });
  return isDeliberate(error) ? error.message : Error.prototype.toString.call(error);
}

/** Indents further lines and escapes control characters, so that a job's data cannot forge a line of a log. */
export function printable(text: string): string {
  const escape = (char: string) => (char === "\n" ? "\n  " : `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`);
  return text.replace(/[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}]/gu, escape);
}

export function snoozeReason(snooze: Snooze): string | undefined {
  return truncate(snooze.message.replace(/[\p{C}\p{Z}]/gu, " "), MAX_REASON_BYTES) || undefined;
}

function truncate(text: string, maxBytes: number): string {
  return text.slice(0, new TextEncoder().encodeInto(text, new Uint8Array(maxBytes)).read).toWellFormed();
}

/** The last lines that a handler has logged, in the format of Python's workers. */
export class AttemptLog {
  readonly #lines: string[] = [];
  #bytes = 0;
  #dropped = 0;

  add(message: string, level: LogLevel): void {
    const text = String(message).slice(0, MAX_MESSAGE_CHARS).toWellFormed().replaceAll("\n", "\n  ");
    const line = `${new Date().toISOString()} ${level} ${text}`;
    this.#lines.push(line);
    this.#bytes += Buffer.byteLength(line) + 1;
    for (; this.#bytes > MAX_LOG_BYTES; this.#dropped++) this.#bytes -= Buffer.byteLength(this.#lines.shift()!) + 1;
  }

  text(): string | undefined {
    const notice = this.#dropped ? `(${this.#dropped} earlier lines dropped)\n` : "";
    return notice + this.#lines.join("\n") || undefined;
  }
}
