// The rows of a workflow's timeline, from its journal or from its record in the history.
import { clock, dayOf, exact, formatElapsed, formatTime } from '../format.js'
import { now } from '../cluster.js'
import { headlineOf } from '../history.js'

export const time = (at) => `${dayOf(at, now())} ${clock(at)}`

export const shortName = (name) => name.split(/[./]/).at(-1)
const nameOf = (step) => step.name || step.purpose || step.kind
const MARKS = { done: 'finished', received: 'finished', timed_out: 'warning' }
const isEnqueued = ({ kind, state }) => kind === 'enqueue' && state === 'done' // the job's outcome is not recorded
const markOf = (state, whileOpen) => (state === 'open' ? whileOpen : MARKS[state] ?? state)

// A row has bars: { kind, start, end }. `end` is missing while it lasts. Only the kinds in WORK count as activity.
export const WORK = ['ran', 'running', 'failed', 'stopped', 'undo']
const RAN = { open: 'running', done: 'ran', failed: 'failed', cancelled: 'stopped' }
const bar = (kind, start, end) => ({ kind, start, end: end || undefined })

const isSnoozed = ({ state, retry_at: due, retries = [] }) =>
  state === 'open' && due > now() && due !== retries.at(-1)?.retry_at

function barsOf(step) {
  const { state, started, began, ended, retries = [], undoes, child_state: childState } = step
  const kind = isSnoozed(step) ? 'wait' : undoes && state === 'done' ? 'undo' : RAN[state]
  if (retries.length) {
    const due = Math.min(retries.at(-1).retry_at || retries.at(-1).at, ended || Infinity)
    const hasResumed = !!ended || due <= now()
    return [
      bar('failed', started, retries[0].at),
      bar('backoff', retries[0].at, hasResumed && due),
      ...hasResumed ? [bar(kind, due, ended)] : [],
    ]
  }
  // Of a child's claims, only the last has its times. If none of the earlier ones has failed, it has snoozed.
  const before = step.attempts > 1 || childState === 'retrying' ? 'attempts' : step.child_attempts ? 'wait' : 'queued'
  if (began) return [bar(before, started, began), bar(kind, began, ended)]
  if (childState === 'suspended') return [bar('wait', started, ended)]
  return [bar(['waiting', 'scheduled', 'blocked', 'retrying'].includes(childState) ? before : kind, started, ended)]
}

function noteOf(step, steps) {
  const { retries = [], attempts = 1 } = step
  if (step.error) return `${attempts > 1 ? `${attempts} attempts: ` : ''}${headlineOf(step.error)}`
  if (isSnoozed(step)) {
    return `snoozed until ${formatTime(step.retry_at, now())}${step.reason ? ` (${step.reason})` : ''}`
  }
  if (step.reason && step.child_state) return `${step.child_state}: ${step.reason}`
  if (step.state === 'open' && retries.length) return `attempt ${attempts}: ${retries.at(-1).error}`
  return [
    step.undoes && `compensates ${shortName(nameOf(steps[step.undoes - 1] ?? { kind: 'a step' }))}`,
    isEnqueued(step) && 'enqueued',
    attempts > 1 && `${attempts} attempts`,
    step.began && attempts <= 1
      && `${step.child_attempts ? 'began after' : 'queued for'} ${formatElapsed(step.began - step.started)}`,
    !step.began && step.child_state,
    step.state === 'cancelled' && 'cancelled',
  ].filter(Boolean).join(', ')
}

const stepRow = (step, steps) => ({
  id: `step ${step.number}`,
  name: shortName(nameOf(step)),
  mark: isEnqueued(step) ? 'scheduled' : markOf(step.state,
    step.child_state || (isSnoozed(step) && 'scheduled') || (step.retries?.length ? 'retrying' : 'running')),
  note: noteOf(step, steps),
  started: step.started,
  began: step.began,
  ended: step.ended,
  bars: barsOf(step),
  failures: step.retries?.map(({ at }) => at),
  mayWait: step.kind === 'workflow', // its own timeline says how much of it is work
  step,
})

// A timer's argument is the time at which it fires.
const deadlineOf = (timer) => Number(timer?.arguments) || 0

const timerRow = (step, steps) => ({
  ...stepRow(step, steps),
  mark: step.purpose === 'timeout' && step.state === 'done' ? 'warning' : markOf(step.state, 'scheduled'),
  note: {
    open: deadlineOf(step) && `until ${formatTime(deadlineOf(step), now())}`,
    done: step.purpose === 'timeout' && 'expired',
    cancelled: 'cancelled',
  }[step.state],
  bars: [bar('wait', step.started, step.ended)],
})

export const isConsumed = ({ state }) => state !== 'unread' && state !== 'dropped'
export const personOf = ({ by, sender }) => by || sender
const fromWhom = (signal) => `from ${personOf(signal)}${signal.state === 'consumed' ? '' : `, ${signal.state}`}`
const withTitle = (signal) => ({ ...signal, title: `${signal.name} ${fromWhom(signal)}` })

function waitRow({ names, state, started, ended, timer }, n, steps, signals) {
  const arrived = signals.filter(({ name, at }) => names.includes(name) && at >= started && at <= (ended || Infinity))
  const answer = arrived.findLast(isConsumed)
  const deadline = deadlineOf(steps[timer - 1])
  return {
    id: `wait ${n}`,
    name: `signal ${names.join(' or ')}`,
    mark: markOf(state, 'suspended'),
    note: {
      open: deadline ? `times out ${formatTime(deadline, now(), false)}` : 'waiting',
      received: answer ? `from ${personOf(answer)}` : 'received',
      timed_out: 'timed out',
      cancelled: 'cancelled',
    }[state],
    started,
    ended,
    bars: [bar('wait', started, ended)],
    signals: arrived.map(withTitle),
  }
}

// The signals that came while nothing waited for them, such as those before their `receive`, and those that a fork has
// inherited. Both lists are in the order of time.
function outsideWaits(signals, waits) {
  const waitsUntil = new Map() // by name
  let next = 0
  return signals.filter(({ name, at }) => {
    for (; waits[next]?.started <= at; next += 1) {
      const { names, ended } = waits[next]
      for (const each of names) waitsUntil.set(each, Math.max(waitsUntil.get(each) ?? 0, ended || Infinity))
    }
    return !(waitsUntil.get(name) >= at)
  })
}

const signalRow = (signal, n) => ({
  id: `signal ${n}`,
  name: `signal ${signal.name}`,
  mark: { unread: 'waiting', dropped: 'gone' }[signal.state] ?? 'finished',
  note: fromWhom(signal),
  started: signal.at,
  ended: signal.at,
  bars: [],
  signals: [withTitle(signal)],
})

const runTime = ({ started, began, ended }) => (ended || now()) - (began || started)
const URGENCY = ['failed', 'retrying', 'running']
const urgency = ({ mark }) => (URGENCY.includes(mark) ? URGENCY.indexOf(mark) : URGENCY.length)

function mapRow({ number, name, items, started, ended, open, done, failed, cancelled, slowest }, steps) {
  const children = steps.filter((step) => step.map === number)
    .map((step, n) => ({ ...stepRow(step, steps), name: `${shortName(name)} #${n + 1}` }))
  const slow = children.find(({ step }) => step.number === slowest)
  const waiting = children.findIndex(({ step }) => step.reason)
  const counts = [
    `${exact(done ?? 0)} of ${exact(items)} done`,
    failed && `${exact(failed)} failed`, cancelled && `${exact(cancelled)} cancelled`,
  ].filter(Boolean).join(', ')
  return {
    id: `map ${number}`,
    name: `${shortName(name)} × ${exact(items)}`,
    mark: (open && 'running') || (failed && 'failed') || (cancelled && 'cancelled') || 'finished',
    note: waiting >= 0
      ? `${counts}\n#${waiting + 1}: ${children[waiting].step.reason}`
      : `${counts}${slow ? `\nslowest: #${children.indexOf(slow) + 1}, ${formatElapsed(runTime(slow))}` : ''}`,
    started,
    ended,
    bars: [],
    lanes: children,
    children: children.toSorted((a, b) => urgency(a) - urgency(b) || runTime(b) - runTime(a)),
  }
}

// A signal's timeout is part of its wait, and another timeout says nothing until it expires.
const isShown = ({ map, purpose, state }) => !map && purpose !== 'signal' && (purpose !== 'timeout' || state === 'done')

// The newest `limit` rows, oldest first, and the number of the others.
// -> { rows: [{ id, name, mark, note, started, ended, bars }], earlier }.
// A row also has a step, signals, or a map's children.
export function timelineRows({ steps: unnumbered = [], maps = [], signal_waits: waits = [], signals = [] }, limit) {
  const steps = unnumbered.map((step, n) => ({ ...step, number: n + 1 }))
  const all = [ // a row searches all steps or signals, so only those that are shown are built
    ...steps.filter(isShown).map((step) => [step, () => (step.kind === 'timer' ? timerRow : stepRow)(step, steps)]),
    ...maps.map((map) => [map, () => mapRow(map, steps)]),
    ...waits.map((wait, n) => [wait, () => waitRow(wait, n, steps, signals)]),
    ...outsideWaits(signals, waits).map((signal, n) => [{ started: signal.at }, () => signalRow(signal, n)]),
  ].sort(([a], [b]) => a.started - b.started)
  return { rows: all.slice(-limit).map(([, build]) => build()), earlier: Math.max(0, all.length - limit) }
}

const MAX_NAMED = 30

// Names the steps with these numbers, for a dialog.
export function namedSteps(steps, numbers) {
  const runs = [] // of equal names, such as a map's children
  for (const number of numbers) {
    const name = nameOf(steps[number - 1] ?? { kind: 'step' })
    if (runs.at(-1)?.name === name) runs.at(-1).count += 1
    else runs.push({ number, name, count: 1 })
  }
  const names = runs.slice(0, MAX_NAMED)
    .map(({ number, name, count }) => `${number}. ${name}${count > 1 ? ` × ${count}` : ''}`)
  const more = runs.slice(MAX_NAMED).reduce((total, { count }) => total + count, 0)
  return `${names.join(', ')}${more ? ` and ${more} more` : ''}`
}

// Such as "2 steps and 150 children", or "" if there are none. `repeated_work` in the CLI counts the same.
function finishedWork(steps) {
  const kinds = steps.filter(({ state, kind }) => state === 'done' && kind !== 'timer').map(({ kind }) => kind)
  const own = kinds.filter((kind) => kind === 'step').length
  const work = [[own, 'step', 'steps'], [kinds.length - own, 'child', 'children']]
    .filter(([n]) => n).map(([n, one, many]) => `${exact(n)} ${n === 1 ? one : many}`).join(' and ')
  return work && `${work} that ${kinds.length === 1 ? 'has' : 'have'} finished`
}

// What running a workflow again means, on every page.
export function repeatedStepsMessage({ steps, truncated }, first) {
  const numbers = steps.map((_, n) => n + 1).slice(first - 1).filter((number) => !steps[number - 1].undoes)
  if (!numbers.length) return 'No step runs again.'
  const work = finishedWork(numbers.map((number) => steps[number - 1]))
  const omitted = truncated ? ', and more that the timeline omits' : ''
  return `These steps run again, with new idempotency keys: ${namedSteps(steps, numbers)}.${
    work && ` That repeats ${work}${omitted}.`}`
}
