// Watches the first tasks of a requeue. Only a task that a worker has completed counts as a success.
import { ApiError, get, read } from '../api.js'
import { isServed, workers } from '../cluster.js'

export const CANARY_SIZE = 10
const POLL_MS = 1000
const ENDED = ['finished', 'failed', 'cancelled', 'unknown']

// A task that is gone was completed by its worker, or else deleted. Only its events tell which, and they expire.
async function fateOf(id) {
  const { events } = await get(`/v1/tasks/${encodeURIComponent(id)}/events`)
  const kind = events.findLast((event) => event.kind !== 'collected')?.kind
  if (!kind) return { id, state: 'unknown' }
  return { id, state: kind === 'done' ? 'finished' : 'cancelled' }
}

// ended: the tasks that have ended, by id. It gets those that have ended since.
async function statusOf(ids, ended) {
  const open = ids.filter((id) => !ended.has(id))
  const [{ tasks: stored }, known] = await Promise.all([read('/v1/tasks', { id: open, omit_values: true }), workers()])
  const all = await Promise.all(open.map((id) => stored.find((task) => task.id === id) ?? fateOf(id)))
  for (const task of all) if (ENDED.includes(task.state)) ended.set(task.id, task)
  const counted = (tasks, text) => tasks.length > 0 && `${tasks.length} of ${ids.length} ${text}`
  const inState = (state) => [...ended.values()].filter((task) => task.state === state)
  const busy = all.filter(({ id }) => !ended.has(id))
  const unserved = busy.find(({ queue }) => !isServed(known, queue))
  const problems = [
    counted(inState('failed'), 'failed again'),
    counted(inState('cancelled'), 'did not complete (cancelled or deleted)'),
    counted(inState('unknown'), 'ended with an unknown outcome'),
  ]
  const progress = [
    `${inState('finished').length} of ${ids.length} completed`, ...problems,
    counted(busy.filter(({ attempt }) => attempt > 0), 'failed and will be retried'),
    unserved && `no worker is polling ${unserved.queue}`,
  ]
  return { problem: problems.filter(Boolean).join(', and '), progress: progress.filter(Boolean).join(', and ') }
}

// Waits until the tasks have ended, also through an outage, or until isOver(). Returns '' unless one has not succeeded.
export async function watchCanary(ids, { isOver, onProgress = () => {} }) {
  const ended = new Map()
  while (!isOver()) {
    try {
      const { problem, progress } = await statusOf(ids, ended)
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
