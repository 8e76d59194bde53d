// Groups each base queue with its dead-letter queue (QUEUE/err) and its result queue.

const DEAD_LETTER = '/err'
const RESULTS = '/done/gc=0'
const SCHEDULES = '/raftq-schedules'

export const deadLetterQueue = (name) => name + DEAD_LETTER
export const resultQueue = (name) => name + RESULTS
export const isSchedules = (name) => name.endsWith(SCHEDULES)
export const appOf = (name) => name.slice(0, name.lastIndexOf('/'))
export const schedulesQueue = (name) => appOf(name) + SCHEDULES

// The suffix after the base queue's name. A queue named just /err is its own base queue.
const suffixOf = (name) => [RESULTS, DEAD_LETTER].find((suffix) => name.endsWith(suffix) && name !== suffix) ?? ''
export const baseQueue = (name) => name.slice(0, name.length - suffixOf(name).length)
export const hasEnded = ({ queue }) => queue === resultQueue(baseQueue(queue))

export const emptyRow = (name) => ({
  name, waiting: 0, running: 0, scheduled: 0, retrying: 0, blocked: 0, suspended: 0, failed: 0,
  ended: 0, oldest: null, paused: false, order: '',
})

// An item of /v1/job-counts, with the settings of the function's own queue.
export function rowOf({ queue, ...counts }) {
  if (!queue) return { ...emptyRow(counts.name), ...counts }
  const {
    max_running: maxRunning, rate, next_claim_at: nextAt, oldest_ready_at: oldest, paused, order, kind, plans,
  } = queue
  const { claimable, claimable_since: since, snoozed_until: snoozedUntil } = queue
  // A limit that is not set is undefined.
  return { ...counts, maxRunning, rate, nextAt, oldest, claimable, since, paused, order, kind, plans, snoozedUntil }
}

// The most specific pattern that sets a field wins: the exact name, then the longest. -> { value, from }, or undefined
export function settingOf(name, rule, settings) {
  const [best] = settings.filter((each) => matches(each.pattern, name) && each[rule] !== undefined)
    .sort((a, b) => (b.pattern === name) - (a.pattern === name) || b.pattern.length - a.pattern.length)
  return best && { value: best[rule], from: best.pattern }
}

export const matches = (pattern, name) =>
  (pattern.endsWith('*') ? name.startsWith(pattern.slice(0, -1)) : pattern === name)
