// JSON in which integers keep their precision: one that a `number` would round is a `bigint`.
import { randomUUID } from "node:crypto";

const { rawJSON } = JSON as unknown as { rawJSON(text: string): unknown };

const OPAQUE_CLASSES = [Map, Set, Promise, Error, ArrayBuffer, Blob];
/** An integer from 9e15 up to Python's limit of 4,300 digits, after its separator. It also matches within strings. */
const LONG_INTEGER = /(^|[\s:,[])(-?(?:9|\d\d)\d{15,4298})(?![\d.eE])/g;
const BIGINT_PREFIX = randomUUID(); // random, so that no string of a user begins with it

/** Throws a `TypeError` for a value that `JSON.stringify` would silently turn into `null` or a meaningless object. */
export function stringify(value: unknown, { wellFormed = false } = {}): string {
  return JSON.stringify(value ?? null, function (key, item) {
    if (typeof item === "string") return wellFormed ? item.toWellFormed() : item;
    if (typeof item === "bigint") return rawJSON(String(item));
    const original = this[key]; // before its `toJSON`
    if (isLost(original, item)) {
      const what = typeof original === "number" ? original : `this ${original.constructor.name}`;
      throw new TypeError(`${key || "the value"}: JSON cannot represent ${what}`);
    }
    // Without an exponent, a large float would be read as an exact integer.
    return Number.isInteger(item) && !Number.isSafeInteger(item) ? rawJSON(item.toExponential()) : item;
  });
}

function isLost(original: unknown, item: unknown): boolean {
  if (typeof item !== "object") return typeof item === "number" && !Number.isFinite(item);
  if (item === null) return original instanceof Date;
  return ArrayBuffer.isView(original) || OPAQUE_CLASSES.some((type) => item instanceof type);
}

/** Large integers pass `JSON.parse` as marked strings, because a reviver would make it up to 40 times slower. */
export function parse(text: string): unknown {
  let [quote, isInString] = [text.indexOf('"'), false];
  const marked = text.replace(LONG_INTEGER, (match, separator: string, digits: string, offset: number) => {
    for (; quote >= 0 && quote < offset; quote = text.indexOf('"', quote + 1)) {
      let backslashes = 0;
      while (text[quote - backslashes - 1] === "\\") backslashes++;
      if (backslashes % 2 === 0) isInString = !isInString;
    }
    return isInString || Number.isSafeInteger(Number(digits)) ? match : `${separator}"${BIGINT_PREFIX}${digits}"`;
  });
  return marked.length === text.length ? JSON.parse(text) : restoreBigints(JSON.parse(marked));
}

function restoreBigints(value: any): unknown {
  if (typeof value === "string" && value.startsWith(BIGINT_PREFIX)) return BigInt(value.slice(BIGINT_PREFIX.length));
  if (Array.isArray(value)) for (let i = 0; i < value.length; i++) value[i] = restoreBigints(value[i]);
  else if (typeof value === "object") for (const key in value) value[key] = restoreBigints(value[key]);
  return value;
}

/** Returns a copy of a handler's value, and its size as JSON. Lone surrogates, which nodes refuse, become U+FFFD. */
export function snapshot(value: unknown): { value: unknown; bytes: number } {
  const text = stringify(value, { wellFormed: true });
  return { value: parse(text), bytes: Buffer.byteLength(text) };
}
