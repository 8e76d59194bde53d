// Tracks whether fetched data may be stale. A shared worker reads the event stream for all tabs (stream.js). Without a
// stream, data always counts as stale, so the dashboard polls.
import { token } from './api.js'
import { policy } from './html.js'

// Data keeps changing for this long after an event: a response may be cached (cluster.js), and the node needs three
// seconds to miss a worker that has stopped after its last task.
const SETTLE_MS = 4000
const MAX_AGE_MS = 15_000 // the refresh interval for data that changes without an event, such as throughput

const listeners = new Map()
let isStreaming = false
let invalidatedAt = 0

export const needsFetch = (since) =>
  !isStreaming || invalidatedAt > since - SETTLE_MS || performance.now() - since > MAX_AGE_MS
// listener() is called while the element is connected, and also when the tab's visibility changes.
export const onUpdate = (element, listener) => listeners.set(element, listener)

function notify() {
  for (const [element, listener] of listeners) {
    if (element.isConnected) listener()
    else listeners.delete(element)
  }
}
document.addEventListener('visibilitychange', notify)

export function invalidate() {
  invalidatedAt = performance.now()
  notify()
}

if (globalThis.SharedWorker) {
  const name = token.account.name ?? token.value
  const { port } = new SharedWorker(policy.createScriptURL(import.meta.resolve('./stream.js')), { name })
  const follow = () => {
    if (document.hidden) isStreaming = false
    port.postMessage({ isVisible: !document.hidden, token: token.value })
  }
  port.onmessage = ({ data: isOpen }) => {
    isStreaming = isOpen && !document.hidden
    invalidate()
  }
  document.addEventListener('visibilitychange', follow)
  addEventListener('token', follow)
  follow()
}
