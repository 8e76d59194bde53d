// Calls load(needsFetch) every two seconds while the tab is visible. If needsFetch is false, only relative times have
// changed. An event triggers load(true), throttled to once every two seconds, or less often if loading is slow. load()
// returns false on failure, and is then retried. poll() returns a function that refreshes immediately.
import { needsFetch, onUpdate } from './updates.js'

export const INTERVAL_MS = 2000

// Keeps the UI responsive between steps that are slow with ten thousand queues.
export const yieldToBrowser = () => new Promise((resolve) => { setTimeout(resolve) })

export function poll(element, load, interval = INTERVAL_MS) {
  let timer
  let loading = null
  let fetchedAt = -Infinity
  let nextAt = 0 // the earliest time of the next fetch
  let delay = interval

  const schedule = () => {
    clearTimeout(timer)
    if (loading || !element.isConnected || document.hidden) return
    timer = setTimeout(tick, needsFetch(fetchedAt) ? nextAt - performance.now() : delay)
  }
  const run = async () => {
    const started = performance.now()
    const fetches = needsFetch(fetchedAt)
    const before = fetchedAt
    fetchedAt = -Infinity // unless it succeeds
    delay = interval
    try {
      if (await load(fetches) !== false) {
        fetchedAt = fetches ? started : before
        delay = Math.max(interval, 5 * (performance.now() - started))
      }
    } finally {
      const ended = performance.now()
      if (fetches) nextAt = ended + delay
    }
  }
  const tick = () => {
    loading ??= run().finally(() => {
      loading = null
      schedule()
    })
    return loading
  }
  onUpdate(element, schedule)
  tick()
  return async () => {
    await loading // it may have started before the caller's change
    fetchedAt = -Infinity
    return tick()
  }
}
