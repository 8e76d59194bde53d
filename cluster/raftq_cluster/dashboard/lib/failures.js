// Failure groups from the API. A group's error is one line, with its variable parts replaced by …
import { read } from './api.js'
import { parseError } from './format.js'

export const MAX_GROUPS = 1000
const NO_MESSAGE = '(no message)' // the node's name for an empty error

// path: '' for all. retried: list retrying tasks instead of dead-lettered ones.
// group: count only the tasks of this tenant. Each result names it, so that an action on the result affects no other.
export async function failures(path, retried, group) {
  const response = await read('/v1/failures', { path, retried, group, limit: MAX_GROUPS })
  return response.failures.map((failure) => ({ ...failure, group, origin: retried ? failure.queue : failure.origin }))
}

// A mask stands for what varies, so a single task needs none.
export function titleOf(group) {
  const error = (group.tasks === 1 && group.example.trim()) || group.error
  // The error of a workflow begins with the name of its failed step.
  const [, step, rest = error] = /^([a-z_]\w*): ((?:\w+\.)*[A-Z]\w*: .*)$/.exec(error) ?? []
  const { type, message } = parseError(rest)
  if (step) return { type: `${type} in ${step}`, message }
  return type ? { type, message } : { type: message || NO_MESSAGE, message: '' }
}

// The group of a task that has failed with an error.
export const groupOf = async (task) => (await failures(task.queue))
  .find((group) => ['queue', 'origin', 'error'].every((name) => group[name] === task[name]))

// The permissions required to retry and to delete a group's tasks.
export const requeuePermissions = ({ queue, origin }) => `delete:${queue} insert:${origin}`
export const deletePermissions = ({ queue }) => `delete:${queue}`
