// The node's verbs `cancel`, `requeue` and `rerun` for one task. The node has all the rules. `write` is that of
// perform.js. Each returns what it has done, and throws if it has changed nothing.
import { byUser, refusal } from '../api.js'

export const isChanged = ({ outcome }) => ['cancelled', 'cancel_requested', 'deleted', 'requeued'].includes(outcome)

// onResult gets the node's result, if that has changed the task.
const verb = (path) => async (write, id, options = {}, onResult = () => {}) => {
  const { results: [result] } = await write(path, byUser({ ids: [id], ...options }))
  if (!isChanged(result)) throw refusal(result.detail)
  onResult(result)
  if (result.outcome === 'cancel_requested') return `Cancellation requested: ${result.detail}`
  return result.detail ?? `${id} ${result.outcome}`
}

export const cancel = verb('/v1/cancel')
export const requeue = verb('/v1/requeue')

// Returns the new job's id.
export const rerun = async (write, id, options = {}) => (await write('/v1/rerun', byUser({ id, ...options }))).id
