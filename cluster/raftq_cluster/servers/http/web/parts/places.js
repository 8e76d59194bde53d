// Where a task stands is what it is: in its queue, in the dead-letter queue beside it (QUEUE/err), or kept when it is done.

const FAILED = '/err'
const KEPT = '/done/gc=0'
const SCHEDULES = '/schedules'

export const deadLetterQueue = (name) => name + FAILED
export const keptQueue = (name) => name + KEPT
export const isSchedules = (name) => name.endsWith(SCHEDULES)

// What a name has behind that of the queue to which it belongs. A queue can be called /err, and belongs to no other one.
const endOf = (name) => [KEPT, FAILED].find((end) => name.endsWith(end) && name !== end) ?? ''
export const homeOf = (name) => name.slice(0, name.length - endOf(name).length)

export const none = (name) => ({
  name, waiting: 0, running: 0, scheduled: 0, failed: 0, finished: 0, oldest: null, paused: false, order: '',
})

// From the queues of the API to one row each, with its failed and finished tasks. Sorted by name.
export function grouped(queues) {
  const rows = new Map()
  for (const queue of queues) {
    const name = homeOf(queue.name)
    const row = rows.get(name) ?? none(name)
    rows.set(name, row)
    const end = endOf(queue.name)
    if (end === KEPT) row.finished = queue.tasks
    else if (end === FAILED) row.failed = queue.tasks
    else {
      Object.assign(row, {
        waiting: queue.ready,
        running: queue.claimed,
        maxRunning: queue.max_running, // undefined: no limit
        rate: queue.rate, // likewise
        nextAt: queue.next_claim_at,
        scheduled: queue.delayed,
        oldest: queue.oldest_ready_at,
        paused: queue.paused,
        order: queue.order,
      })
    }
  }
  return [...rows.values()]
}

const MAX_RULE = 60 // characters that have room

// What the node takes as a name: other text would have it refuse the request.
const isName = (text, maxBytes) =>
  typeof text === 'string' && /^[^\p{C}\p{Z}]+$/u.test(text) && new TextEncoder().encode(text).length <= maxBytes

// The schedule in a task of /APP/schedules; null if it is none. Whoever may insert there can write any value.
export function scheduleOf({ value }) {
  const { queue, schedule: rule, timezone, last_job: lastJob, arguments: given, paused, unused_since: unused } = value ?? {}
  if (!isName(queue, 256) || typeof rule !== 'string' || !rule) return null
  return {
    queue,
    name: queue.split('/').at(-1) || queue,
    rule: rule.slice(0, MAX_RULE),
    timezone: typeof timezone === 'string' ? timezone.slice(0, MAX_RULE) : '',
    lastJob: isName(lastJob, 64) ? lastJob : null,
    given: given ?? {},
    isPaused: !!(paused || unused),
  }
}

// The most specific pattern that has a field decides it: the name, then the longest. -> { value, from }, or undefined
export function ruleOf(name, rule, settings) {
  const [best] = settings.filter((each) => matches(each.pattern, name) && each[rule] !== undefined)
    .sort((a, b) => (b.pattern === name) - (a.pattern === name) || b.pattern.length - a.pattern.length)
  return best && { value: best[rule], from: best.pattern }
}

export const matches = (pattern, name) =>
  (pattern.endsWith('*') ? name.startsWith(pattern.slice(0, -1)) : pattern === name)

export function stateOf(task, now) {
  const end = endOf(task.queue)
  if (end === KEPT) return task.value?.['#']?.cancelled ? 'cancelled' : 'finished'
  if (end === FAILED) return 'failed'
  if (task.after?.length) return 'blocked'
  if (task.at <= now) return 'waiting'
  return task.claimant && task.version ? 'running' : 'scheduled'
}
