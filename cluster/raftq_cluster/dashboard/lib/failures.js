// Failure groups from the API. A group's error is one line, with its variable parts replaced by …
import { read } from './api.js'
import { parseError } from './format.js'

export const MAX_GROUPS = 1000

// path: '' for all. retried: list retrying tasks instead of dead-lettered ones. A group without an error message
// cannot be selected, because an empty filter would match its entire dead-letter queue.
// group: count only the tasks of this tenant. Each result names it, so that an action on the result affects no other.
export async function failures(path, retried, group) {
  const response = await read('/v1/failures', { path, retried, group, limit: MAX_GROUPS })
  return response.failures.map(({ origin, queue, ...failure }) => ({
    ...failure, group, queue: failure.error ? queue : '', origin: retried ? queue : origin,
  }))
}

// A mask stands for what varies, so a single task needs none.
export function titleOf(group) {
  const error = (group.tasks === 1 && group.example) || group.error
  // The error of a workflow begins with the name of its failed step.
  const [, step, rest = error] = /^([a-z_]\w*): ((?:\w+\.)*[A-Z]\w*: .*)$/.exec(error) ?? []
  const { type, message } = parseError(rest)
  if (step) return { type: `${type} in ${step}`, message }
  return type ? { type, message } : { type: message || 'No error message', message: '' }
}

// Whether a task belongs to a group, whose origin is optional. The node normalizes the error of both in the same way.
export const belongsTo = ({ queue, origin, error }) => (task) =>
  task.queue === queue && task.origin === (origin ?? task.origin) && task.error === error

// The permissions required to retry and to delete a group's tasks.
export const requeuePermissions = ({ queue, origin }) => `delete:${queue} insert:${origin}`
export const deletePermissions = ({ queue }) => `delete:${queue}`
