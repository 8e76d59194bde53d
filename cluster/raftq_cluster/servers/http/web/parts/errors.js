// Failures as the API groups them: one line, with what differs from task to task written as …
import { read } from './api.js'
import { errorOf } from './format.js'

export const MAX_GROUPS = 1000

// prefix: of the queues' names. A group without an error message cannot be selected, because an empty filter would
// match all failed tasks of its queue.
// retried: of tasks that have an error and will be tried again.
export async function failures(prefix, retried) {
  const answer = await read('/v1/failures', { prefix, retried, limit: MAX_GROUPS })
  return answer.failures.map(({ origin, queue, ...group }) => ({
    ...group, queue: group.error ? queue : '', origin: retried ? queue : origin,
  }))
}

// What a group is called.
export function titleOf({ error }) {
  const { type, says } = errorOf(error)
  return type ? { type, says } : { type: says || 'No error message', says: '' }
}

// Whether a task is one of those that a group counts: the node writes the same error into both.
export const isOf = ({ queue, origin, error }) => (task) =>
  task.queue === queue && task.origin === origin && task.error === error

// The permissions that it takes to bring failed tasks back, and to delete them.
export const toRunAgain = ({ queue, origin }) => `delete:${queue} insert:${origin}`
export const toDelete = ({ queue }) => `delete:${queue}`
