// Formats numbers, durations, times, values and errors. Times are in the browser's time zone. Intl is not used, because
// creating the first formatter blocks the main thread for 30 ms or more.

export const exact = (n) => String(n).replace(/\B(?=(\d{3})+$)/g, ',')
export const count = (n) => (n < 10_000_000 ? exact(n) : `${(n / 1_000_000).toFixed(1)}M`)
export const rate = (n) => (n >= 10 || n === 0 ? exact(Math.round(n)) : n.toFixed(1))
export const tasks = (n) => `${exact(n)} ${n === 1 ? 'task' : 'tasks'}`
export const waiting = (n) => `${tasks(n)} waiting`

// A message of the node as a sentence. One that begins with a name or ends with a command stays as it is there.
export function sentence(text, isCapitalized = true) {
  const ended = /[.…]$|\braftq [a-z]/.test(text) ? text : `${text}.`
  const capitalize = (word) => word[0].toUpperCase() + word.slice(1)
  return isCapitalized ? ended.replace(/^(a|the|there|task|this) /, capitalize) : ended
}

// Indented JSON, with each list of numbers on one line. No string can match, because its line breaks are escaped.
export const indentedJson = (value, indent) => JSON.stringify(value, null, indent)
  .replace(/\[\n([-+.\deE,\s]+)\]/g, (_, numbers) => `[${numbers.trim().replace(/\s+/g, ' ')}]`)

export function size(bytes) {
  const [unit, of] = [['GB', 1e9], ['MB', 1e6], ['kB', 1e3]].find(([, least]) => bytes >= least) ?? ['bytes', 1]
  return `${rate(bytes / of)} ${unit}`
}

// Two units at most: 640 ms, 41 s, 6 min 12 s, 3 h 5 min, 2 d 4 h.
export function formatDuration(ms) {
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`
  const s = Math.floor(ms / 1000)
  const pair = (a, unit, b, rest) => (b ? `${a} ${unit} ${b} ${rest}` : `${a} ${unit}`)
  if (s < 60) return `${s} s`
  if (s < 3600) return pair(Math.floor(s / 60), 'min', s < 600 ? s % 60 : 0, 's')
  if (s < 86_400) return pair(Math.floor(s / 3600), 'h', Math.floor((s % 3600) / 60), 'min')
  return pair(Math.floor(s / 86_400), 'd', Math.floor((s % 86_400) / 3600), 'h')
}

// For a setting, which must not be rounded: 1.5 s, 1 h 30 min 5 s.
export function exactDuration(ms) {
  if (ms < 1000) return `${ms} ms`
  const whole = (unit, of) => Math.floor(ms / unit) % of
  return Object.entries({ d: whole(86_400_000, Infinity), h: whole(3_600_000, 24), min: whole(60_000, 60) })
    .concat([['s', (ms % 60_000) / 1000]]).filter(([, n]) => n).map(([unit, n]) => `${n} ${unit}`).join(' ')
}

const UNITS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 }

// Parses a duration in CLI syntax (30s, 1h30m, or seconds) to ms. NaN if it is invalid.
export function parseDuration(text) {
  const full = /^[\d.]+$/.test(text) ? `${text}s` : text
  if (!/^(\d+(\.\d+)?(ms|[smhd]))+$/.test(full)) return NaN
  return Math.round([...full.matchAll(/([\d.]+)(ms|.)/g)].reduce((sum, [, n, unit]) => sum + n * UNITS[unit], 0))
}

// A measured duration, with one decimal below 10 s.
export const formatElapsed = (ms) => (ms >= 1000 && ms < 10_000 ? `${(ms / 1000).toFixed(1)} s` : formatDuration(ms))

const two = (n) => String(n).padStart(2, '0')

export function clock(at, seconds = true) {
  const t = new Date(at)
  return `${two(t.getHours())}:${two(t.getMinutes())}${seconds ? `:${two(t.getSeconds())}` : ''}`
}

// UTC, UTC+1 or UTC-3:30
export function zone(at = new Date()) {
  const offset = -at.getTimezoneOffset()
  const [hours, minutes] = [Math.floor(Math.abs(offset) / 60), Math.abs(offset) % 60]
  return `UTC${offset ? (offset > 0 ? '+' : '-') + hours : ''}${minutes ? `:${two(minutes)}` : ''}`
}

const midnight = (at) => new Date(at).setHours(0, 0, 0, 0)

export function dayOf(at, now) {
  const days = Math.round((midnight(at) - midnight(now)) / 86_400_000)
  const named = { '-1': 'yesterday', 0: 'today', 1: 'tomorrow' }[days]
  const [weekday, month, day, year] = new Date(at).toDateString().split(' ') // Wed Dec 02 2026
  return named ?? `${weekday}, ${Number(day)} ${month}${Number(year) === new Date(now).getFullYear() ? '' : ` ${year}`}`
}

// A clock time today, a day and a time otherwise. It names its zone if that is not `assumed`, as in another season.
export function formatTime(at, now, seconds = true, assumed = zone(new Date(now))) {
  const time = dayOf(at, now) === 'today' ? clock(at, seconds) : `${dayOf(at, now)} ${clock(at, false)}`
  return zone(new Date(at)) === assumed ? time : `${time} ${zone(new Date(at))}`
}

export const ago = (at, now) => (now - at < 2000 ? 'just now' : `${formatDuration(now - at)} ago`)

const MAX_LINE = 300

// A value's named arguments, or null if it has none.
export const argumentsOf = (value) =>
  (value !== null && typeof value === 'object' && !Array.isArray(value) && !JSON.isRawJSON?.(value)
    ? Object.entries(value)
    : null)

// The call that a Celery message's headers describe, in Python syntax. -> { name, args }, or null
export function celeryCall(value) {
  const { task: name, argsrepr, kwargsrepr: named } = value?.headers ?? {}
  if (![name, argsrepr, named].every((text) => typeof text === 'string')) return null
  const plain = argsrepr.replace(/^[([](.*?),?[)\]]$/s, '$1')
  return { name, args: [plain, named !== '{}' && `**${named}`].filter(Boolean).join(', ') }
}

// The value of a task on one line.
export function valuePreview({ value, value_b64: bytes, value_size: length, value_start: start }) {
  if (bytes !== undefined) return `${exact(atob(bytes).length)} bytes, in Base64: ${bytes}`.slice(0, MAX_LINE)
  if (value === undefined) return length ? `(${size(Number(length))}) ${start ?? ''}…` : '(value not loaded)'
  const called = celeryCall(value)
  if (called) return `${called.name}(${called.args})`.slice(0, MAX_LINE)
  const named = argumentsOf(value)?.map(([name, args]) => `${name}=${JSON.stringify(args)}`).join(', ')
  return (named || JSON.stringify(value)).slice(0, MAX_LINE)
}

// Splits an error into its first line and its traceback. -> { type, message, traceback }
export function parseError(text) {
  const [line, ...rest] = text.split('\n')
  const [, type, message] = /^((?:\w+\.)*\w+): (.*)$/.exec(line) ?? [null, '', line]
  return { type: type.split('.').at(-1), message, traceback: rest.join('\n').trim() }
}

// Builds a command line. Names that start with - go after --, to prevent option injection: a queue named --url=… would
// otherwise make the command send the user's token there.
export function line(command, names, options = '') {
  const words = names.map(shellQuote).join(' ')
  const looksLikeOption = names.some((name) => name.startsWith('-'))
  return (looksLikeOption ? [command, options, '--', words] : [command, words, options]).filter(Boolean).join(' ')
}

// Quotes text for a shell. Control characters are escaped, because a terminal would act on them when they are pasted.
export function shellQuote(text) {
  if (/^[\w@%+=:,./-]+$/.test(text)) return text
  const escape = (character) => `'$'${encodeURIComponent(character).replaceAll('%', '\\x')}''`
  return `'${text.replaceAll("'", "'\\''").replace(/[\x00-\x1f\x7f-\x9f]/g, escape)}'`
}

// raftq's workers are named HOST.PROCESS.RANDOM+RELEASE. Any other name counts as a host.
export function parseWorker(name = '') {
  const [, host, process, release] = /^(.+)\.(\d+)\.[0-9a-f]{8}(?:\+(.+))?$/.exec(name) ?? [null, name]
  return { host, process, release }
}

export function placeOf(name) {
  const { host, process, release } = parseWorker(name)
  return process ? `process ${process} on ${host}${release ? `, release ${release}` : ''}` : host
}

export const argumentsPreview = (workflow) =>
  valuePreview(workflow.value_size ? workflow : { value: workflow.arguments })
