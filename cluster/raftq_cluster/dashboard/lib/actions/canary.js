// Watches the first tasks of a requeue. Only a task that a worker has completed counts as a success.
import { ApiError, get, read } from '../api.js'
import { isServed, workers } from '../cluster.js'
import { baseQueue } from '../model.js'

export const CANARY_SIZE = 10
const POLL_MS = 1000
const ENDED = ['finished', 'failed', 'cancelled', 'unknown']

const eventsOf = async (id) => (await get(`/v1/tasks/${encodeURIComponent(id)}/events`)).events

// A task that is gone was completed by its worker, or else deleted. Only its events tell which, and they expire.
async function fateOf(id) {
  const kind = (await eventsOf(id)).findLast((event) => event.kind !== 'collected')?.kind
  if (!kind) return { id, state: 'unknown' }
  return { id, state: kind === 'done' ? 'finished' : 'cancelled' }
}

// A worker can also complete a task by moving it to the next queue. Only its events tell that from an operator's move.
async function withHandover(task, home) {
  if (task.queue === home || ENDED.includes(task.state)) return task
  const move = (await eventsOf(task.id)).findLast(({ to }) => to)
  return move?.kind === 'done' ? { ...task, state: 'finished' } : task
}

// The node's words for the pause or snooze that holds a task, or ''.
async function holdOn({ id }) {
  try {
    const { code, text } = await read(`/v1/tasks/${encodeURIComponent(id)}/reason`)
    return ['paused', 'snoozed'].includes(code) ? text : ''
  } catch (error) {
    if (error.code !== 'task_not_found') throw error // it has just ended
    return ''
  }
}

// homes: the queue to which each task was requeued, by id.
// ended: the tasks that have ended, by id. It gets those that have ended since.
async function statusOf(ids, homes, ended) {
  const open = ids.filter((id) => !ended.has(id))
  const [{ tasks: stored }, known] = await Promise.all([read('/v1/tasks', { id: open, omit_values: true }), workers()])
  const all = await Promise.all(open.map((id) => {
    const task = stored.find((each) => each.id === id)
    return task ? withHandover(task, homes.get(id)) : fateOf(id)
  }))
  for (const task of all) if (ENDED.includes(task.state)) ended.set(task.id, task)
  const counted = (tasks, text) => tasks.length > 0 && `${tasks.length} of ${ids.length} ${text}`
  const inState = (state) => [...ended.values()].filter((task) => task.state === state)
  const busy = all.filter(({ id }) => !ended.has(id))
  const unserved = busy.find(({ queue }) => !isServed(known, queue))
  const waiting = busy.find(({ state }) => state === 'waiting')
  const problems = [
    counted(inState('failed'), 'failed again'),
    counted(inState('cancelled'), 'did not complete (cancelled or deleted)'),
    counted(inState('unknown'), 'ended with an unknown outcome'),
  ]
  const progress = [
    `${inState('finished').length} of ${ids.length} completed`, ...problems,
    counted(busy.filter(({ attempt }) => attempt > 0), 'failed and will be retried'),
    (waiting && await holdOn(waiting)) || (unserved && `no worker is polling ${unserved.queue}`),
  ]
  return { problem: problems.filter(Boolean).join(', and '), progress: progress.filter(Boolean).join(', and ') }
}

// Waits until the tasks have ended, also through an outage, or until isOver(). Returns '' unless one has not succeeded.
async function watch(ids, homes, { isOver, onProgress = () => {} }) {
  const ended = new Map()
  while (!isOver()) {
    try {
      const { problem, progress } = await statusOf(ids, homes, ended)
      if (ended.size === ids.length) return problem
      onProgress(progress)
    } catch (error) {
      if (!(error instanceof ApiError && error.retryable)) throw error
      onProgress(`Waiting: ${error.message}`)
    }
    await new Promise((resolve) => { setTimeout(resolve, POLL_MS) })
  }
  return ''
}

// Call it before the requeue, while the tasks still name their queues. Returns `watch` for them.
export async function canaryOf(ids) {
  const { tasks } = await read('/v1/tasks', { id: ids, omit_values: true })
  const homes = new Map(tasks.map(({ id, queue, origin }) => [id, origin || baseQueue(queue)]))
  return (options) => watch(ids, homes, options)
}
