// A shared worker: it reads the node's event stream, once for all visible tabs of which the same person is signed in. Its
// name is that of the person, or their token. Its messages say whether the stream is open, and each can mean that something
// has happened.

const PAUSE_MS = 2000
const SILENCE_MS = 10_000 // the node writes at least every four seconds
const MAX_EVENTS = 100 // within a pause: more are not worth reading

const tabs = new Set()
let token = '' // the latest: each tab may have its own
let isOpen = false
let closing = null

function tell(is) {
  isOpen = is
  for (const tab of tabs) tab.postMessage(isOpen)
}

// Resolves if there are too many events, and rejects if the stream breaks.
async function read(stream) {
  let silence
  const wait = () => {
    clearTimeout(silence)
    silence = setTimeout(() => stream.abort(), SILENCE_MS)
  }
  wait()
  try {
    const headers = { Accept: 'text/event-stream', ...(token && { Authorization: `Bearer ${token}` }) }
    const answer = await fetch(`/v1/events?limit=${MAX_EVENTS}`, {
      headers, signal: stream.signal, credentials: 'omit', cache: 'no-store',
    })
    if (!answer.ok) throw new Error(answer.statusText)
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader()
    let rest = ''
    for (let events = 0, since = 0; events < MAX_EVENTS;) {
      const { value, done } = await reader.read()
      if (done) throw new Error('the node stops')
      wait()
      const blocks = (rest + value).split('\n\n') // a sign of life has no empty line after it
      rest = blocks.pop()
      if (!blocks.length) continue
      tell(true)
      if (performance.now() - since > PAUSE_MS) [events, since] = [0, performance.now()]
      events += blocks.length
    }
  } finally {
    clearTimeout(silence)
    stream.abort()
  }
}

async function follow() {
  if (closing) return
  while (tabs.size) {
    closing = new AbortController()
    await read(closing).catch(() => tell(false))
    await new Promise((resolve) => { setTimeout(resolve, PAUSE_MS) })
  }
  closing = null
}

onconnect = ({ ports: [tab] }) => {
  tab.onmessage = ({ data: { isVisible, token: latest } }) => {
    token = latest
    tabs[isVisible ? 'add' : 'delete'](tab)
    if (!tabs.size) closing?.abort()
    if (!isVisible) return
    tab.postMessage(isOpen)
    follow()
  }
}
