// Throughput in the last hour. The current step is omitted, because it is incomplete and would look like a drop.
import { get } from '../api.js'
import { now } from '../cluster.js'

const MIN_ELAPSED_MS = 5000 // how much of the current step must have elapsed to use its rate
const COUNTED = ['inserted', 'claimed', 'done', 'retried', 'failed']

// queue: undefined for all that the token may read.
export async function series(queue) {
  const { step_ms: step, end, ...counts } = await get('/v1/series', { queue })
  const since = now() - (end - step)
  const [previous, current] = counts.done.slice(-2)
  const rate = since >= MIN_ELAPSED_MS ? current / since : previous / step // so that a new worker shows up quickly
  const complete = Object.fromEntries(COUNTED.map((name) => [name, counts[name].slice(0, -1)]))
  return { step, end: end - step, rate: rate * 1000, ...complete }
}
