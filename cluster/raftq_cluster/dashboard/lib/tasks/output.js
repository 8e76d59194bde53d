// <rq-output>: what a job or the steps of a workflow have emitted. It is empty until the first chunk. It polls
// while the task runs, because a request that waits would hold one of the browser's six connections in each tab.
import { html, render } from '../html.js'
import { exact } from '../format.js'
import { section } from '../components.js'
import { ApiError, get } from '../api.js'
import { shortName } from '../workflows/steps.js'

const [MIN_DELAY_MS, MAX_DELAY_MS] = [200, 2000]
const MAX_TEXT = 100_000 // characters per step; the newest
const MAX_STEPS = 20 // the newest

class Output extends HTMLElement {
  // { id, version, isRunning, steps }. A new version may have output, even after the end: a requeue
  // continues the stream.
  set task(task) {
    if (this.source?.id !== task.id) {
      this.source = { cursor: 0, parts: new Map() }
      this.replaceChildren()
    }
    const source = Object.assign(this.source, task)
    this.render()
    if (!source.isFollowing && source.readVersion !== source.version) this.follow(source)
  }

  async follow(source) {
    source.isFollowing = true
    for (let delay = MIN_DELAY_MS;
      this.isConnected && this.source === source && source.readVersion !== source.version;) {
      const { version, isRunning } = source
      const events = document.hidden ? undefined : await this.next(source)
      if (this.source !== source) break
      for (const event of events ?? []) add(source.parts, event)
      source.isTruncated ||= events?.[0]?.type === 'truncated'
      if (events?.length) this.render()
      if (events && (events.length ? events.at(-1).type === 'end' : !isRunning)) source.readVersion = version
      delay = events?.length ? MIN_DELAY_MS : Math.min(MAX_DELAY_MS, 1.5 * delay)
      await new Promise((resolve) => { setTimeout(resolve, delay) })
    }
    source.isFollowing = false
  }

  // The events since the last call, or undefined if it must be repeated. The page reports errors.
  async next(source) {
    try {
      const path = `/v1/tasks/${encodeURIComponent(source.id)}/stream`
      const { events = [], cursor } = await get(path, { after: source.cursor }, { isExact: true })
      source.cursor = cursor
      return events
    } catch (error) {
      if (!(error instanceof ApiError)) throw error
      return error.retryable ? undefined : [{ type: 'end' }]
    }
  }

  render() {
    const { parts, steps = [], isRunning, isTruncated } = this.source
    if (!parts.size) return
    const box = this.querySelector('.output')
    const isAtEnd = !box || box.scrollHeight - box.scrollTop - box.clientHeight < 24
    const omitted = parts.size > MAX_STEPS && `the last ${MAX_STEPS} of ${exact(parts.size)} steps`
    render(this, section('Output', [isRunning && 'live', omitted, isTruncated && 'the beginning is no longer kept']
      .filter(Boolean).join(', '), html`
      <div class="output call" tabindex="0">${[...parts].slice(-MAX_STEPS)
        .map(([step, { text, at, retries, isCut, isVoid }]) => html`
          <p class="note">${[
            step && titleOf(step, at, steps),
            retries > 0
              && `discarded the output of ${retries === 1 ? 'an earlier attempt' : `${retries} earlier attempts`}`,
            isVoid && 'its result is not used',
            isCut && 'only the end is shown',
          ].filter(Boolean).join(' · ')}</p><pre>${text}</pre>`)}</div>`))
    if (isAtEnd) this.querySelector('.output').scrollTop = this.querySelector('.output').scrollHeight
  }
}

// The timeline has only the steps since the last restart, whose numbers start at 1 again.
function titleOf(label, at, steps) {
  const step = steps[label.split('.').at(-1) - 1]
  return step?.started <= at ? shortName(step.name) : `Step ${label}`
}

// Text is joined, as the tokens of a language model are. Any other value gets a line.
function add(parts, { type, at, step = '', value = null }) {
  const part = parts.get(step)
  if (type === 'retry' && part?.text) parts.set(step, { text: '', at, retries: part.retries + 1 })
  if (type === 'discard' && part) part.isVoid = true
  if (type === 'truncated') parts.clear()
  if (type !== 'chunk') return
  const { text: before = '', retries = 0, isCut = false } = part ?? {}
  const text = before + (typeof value === 'string'
    ? value
    : `${/[^\n]/.test(before.slice(-1)) ? '\n' : ''}${JSON.stringify(value)}\n`)
  parts.set(step, { text: text.slice(-MAX_TEXT), at, retries, isCut: isCut || text.length > MAX_TEXT })
}

customElements.define('rq-output', Output)
