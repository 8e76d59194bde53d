// Reads and writes users' JSON exactly. JavaScript would round long numbers, and sort the keys that are integers.

// Makes such keys ordinary ones while they are parsed. In valid JSON, the pattern cannot match within a string.
const MARK = `${Math.random()}:`
const INTEGER_KEY = /([{,]\s*")(\d+"\s*:)/g

function revive(_, value, context) {
  if (typeof value === 'number') {
    const isExact = context?.source === undefined || String(value) === context.source
    return isExact ? value : JSON.rawJSON?.(context.source) ?? value
  }
  if (!value || typeof value !== 'object' || Array.isArray(value)) return value
  if (!Object.keys(value).some((key) => key.startsWith(MARK))) return value
  const entries = Object.entries(value).map(([key, item]) => [key.replace(MARK, ''), item])
  return new Proxy(Object.fromEntries(entries), { ownKeys: () => [...new Set(entries.map(([key]) => key))] })
}

// JSON.stringify() of the result has the same digits, and the same order of keys.
export const parse = (text) => JSON.parse(text.replace(INTEGER_KEY, (_, start, rest) => start + MARK + rest), revive)

// JSON text that a request contains as it is.
export class Verbatim {
  constructor(text) { this.text = text }
}

export function stringify(value) {
  if (value instanceof Verbatim) return value.text
  if (Array.isArray(value)) return `[${value.map(stringify)}]`
  if (!value || typeof value !== 'object' || JSON.isRawJSON?.(value)) return JSON.stringify(value)
  return `{${Object.entries(value).filter(([, item]) => item !== undefined)
    .map(([key, item]) => `${JSON.stringify(key)}:${stringify(item)}`)}}`
}
