// A shared worker that reads the event stream once for all visible tabs of one user. It is named after the user or
// their token. Each message says whether the stream is open, and signals a possible change.

const INTERVAL_MS = 2000
const IDLE_TIMEOUT_MS = 10_000 // the node writes at least every four seconds
const MAX_EVENTS = 100 // per interval; with more, reading them is not worthwhile

const tabs = new Set()
let token = '' // the latest: each tab may have its own
let isOpen = false
let controller = null

function broadcast(is) {
  isOpen = is
  for (const tab of tabs) tab.postMessage(isOpen)
}

// Resolves if there are too many events, and rejects if the stream breaks.
async function read(stream) {
  let timer
  const wait = () => {
    clearTimeout(timer)
    timer = setTimeout(() => stream.abort(), IDLE_TIMEOUT_MS)
  }
  wait()
  try {
    const headers = { Accept: 'text/event-stream', ...(token && { Authorization: `Bearer ${token}` }) }
    const response = await fetch(`/v1/events?limit=${MAX_EVENTS}`, {
      headers, signal: stream.signal, credentials: 'omit', cache: 'no-store',
    })
    if (!response.ok) throw new Error(response.statusText)
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
    let rest = ''
    for (let events = 0, since = 0; events < MAX_EVENTS;) {
      const { value, done } = await reader.read()
      if (done) throw new Error('the stream has ended')
      wait()
      const blocks = (rest + value).split('\n\n') // a ping has no empty line after it
      rest = blocks.pop()
      if (!blocks.length) continue
      broadcast(true)
      if (performance.now() - since > INTERVAL_MS) [events, since] = [0, performance.now()]
      events += blocks.length
    }
  } finally {
    clearTimeout(timer)
    stream.abort()
  }
}

async function follow() {
  if (controller) return
  while (tabs.size) {
    controller = new AbortController()
    await read(controller).catch(() => broadcast(false))
    await new Promise((resolve) => { setTimeout(resolve, INTERVAL_MS) })
  }
  controller = null
}

onconnect = ({ ports: [tab] }) => {
  tab.onmessage = ({ data: { isVisible, token: latest } }) => {
    token = latest
    tabs[isVisible ? 'add' : 'delete'](tab)
    if (!tabs.size) controller?.abort()
    if (!isVisible) return
    tab.postMessage(isOpen)
    follow()
  }
}
