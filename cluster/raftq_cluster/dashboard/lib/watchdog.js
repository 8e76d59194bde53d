// Notices a node that does not respond, whatever the page is waiting for. If the node has been quiet for a while, it
// gets a cheap request, so a slow search is not mistaken for an outage. Time is counted in ticks, so a hidden, suspended
// or busy tab does not blame the node.
import { ApiError, node } from './api.js'
import { members } from './cluster.js'

const TICK_MS = 500
const PROBE_MS = 2500 // longer than the interval of the usual polls
const SILENT_MS = 5000 // until then, the node may be restarting, or a load balancer may fail over

export const isSilent = () => node.quietMs >= SILENT_MS

let probing = null

async function probe() {
  try {
    await members()
  } catch (error) {
    if (!(error instanceof ApiError)) throw error
  } finally {
    probing = null
  }
}

export function watchNode(onTick) {
  setInterval(() => {
    if (document.hidden) return
    if (!node.awaitsSignIn) node.quietMs += TICK_MS
    if (node.quietMs >= PROBE_MS) probing ??= probe()
    onTick()
  }, TICK_MS)
}
