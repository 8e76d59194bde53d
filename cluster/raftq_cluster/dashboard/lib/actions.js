// The node's verbs `cancel`, `requeue` and `rerun`, which have all the rules. The first two return
// a result for each id.
import { change, claimant } from './api.js'

const act = (path) => async (ids, options = {}) =>
  (await change('POST', path, { ids, claimant: claimant.name, ...options })).results

export const cancel = act('/v1/cancel')
export const requeue = act('/v1/requeue')
export const rerun = (id) => change('POST', '/v1/rerun', { id, claimant: claimant.name })

export const isChanged = ({ outcome }) => ['cancelled', 'cancel_requested', 'deleted', 'requeued'].includes(outcome)

export const sentence = (text) =>
  text.replace(/^(the|there|task|this) /, (word) => word[0].toUpperCase() + word.slice(1))

// What has happened to one task, for a toast.
export function describe({ id, outcome, detail }) {
  if (outcome === 'cancel_requested') return `Cancellation requested: ${detail}`
  return detail ? sentence(detail) : `${id} ${outcome}`
}
