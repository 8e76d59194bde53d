// Events: a live tail of all queues or of one, which can be paused.
import { html } from '../lib/html.js'
import { clock, line, shellQuote } from '../lib/format.js'
import { state } from '../lib/icons.js'
import { button, filter, pageHeader, segmented } from '../lib/components.js'
import { get } from '../lib/api.js'
import { members, now } from '../lib/cluster.js'
import { describeEvent, iconOf, indexOf } from '../lib/events.js'
import { queuePage, taskPage } from '../lib/routes.js'
import { baseQueue, hasEnded } from '../lib/model.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 50
const ENTRIES = 20 // log entries in the first request
const MAX_BUFFERED = 500 // events buffered for the filter; also the request limit
const KINDS = {
  all: [],
  failures: ['failed', 'retried', 'expired'],
  changes: ['moved', 'changed', 'deleted', 'paused', 'resumed', 'configured'],
}
// Except renewals, which are too frequent.
const ALL = ['inserted', 'claimed', 'done', 'arrived', 'released', 'collected', ...KINDS.failures, ...KINDS.changes]

const row = (event) => html`
  <li>
    <time>${clock(event.at)}</time>
    ${state(iconOf(event), event.kind)}
    <p><a href="${queuePage(event.queue)}">${hasEnded(event) ? baseQueue(event.queue) : event.queue}</a>
      ${event.id && html`<a class="id" href="${taskPage(event.id)}">${event.id}</a>`} ${describeEvent(event, now())}</p>
  </li>`

class Events extends Page {
  queue = this.params.get('queue') ?? undefined
  kind = 'all'
  query = ''
  isPaused = false
  events = []
  after = null

  // Most recent entries have events; rare kinds are searched for in all retained events.
  async load() {
    if (this.isPaused) return this.events
    const { kind } = this
    const { index } = await members()
    this.after ??= KINDS[kind].length || this.queue ? '0' : String(Math.max(0, index - ENTRIES))
    const { events, cursor } = await this.read(KINDS[kind].length ? KINDS[kind] : ALL)
    if (kind !== this.kind) return this.events // the filter has changed meanwhile
    this.events = [...events.reverse(), ...this.events].slice(0, MAX_BUFFERED)
    this.isTruncated = events.length === MAX_BUFFERED
    // If events arrive faster than they are read, the next request skips ahead to the newest entries.
    const entries = this.isTruncated ? indexOf(events[0]) - indexOf(events.at(-1)) + 1 : 0
    this.after = this.isTruncated ? String(Math.max(indexOf(events[0]), index - entries)) : cursor
    return this.events
  }

  async read(kind) {
    try {
      return await get('/v1/events', { after: this.after, kind, prefix: this.queue, limit: MAX_BUFFERED })
    } catch (error) {
      if (error.code !== 'events_gone') throw error
      return { events: [], cursor: '0' }
    }
  }

  view(events) {
    const { query, queue } = this
    const shown = query ? events.filter((event) => JSON.stringify(event).toLowerCase().includes(query)) : events
    const [newest] = events
    return html`
      ${pageHeader({
        breadcrumb: html`<a href="queues.html">Queues</a>${queue
          && html`<span>/</span><a href="${queuePage(queue)}">${queue}</a>`}`,
        title: 'Events',
        message: this.isPaused ? 'Paused.' : !newest ? 'No events yet.'
          : this.isTruncated ? 'The event rate is too high to show every event.' : 'Newest first.',
        actions: button('togglePause', this.isPaused ? 'Resume' : 'Pause', { key: '.' }),
      })}
      ${filter('Filter events', 'Filter by task ID, queue, worker or error',
        segmented('select', 'Kind', Object.keys(KINDS), this.kind))}
      <ol class="history stream">${shown.slice(0, MAX_ROWS).map(row)}</ol>
      <rq-command line="${line('raftq tail', [], queue && `--prefix=${shellQuote(queue)}`)}"></rq-command>`
  }

  onSearch(query) {
    this.query = query
    this.rerender()
  }

  select({ value }) {
    Object.assign(this, { kind: value, events: [], after: null })
    return this.refresh()
  }

  togglePause() {
    this.isPaused = !this.isPaused
    return this.isPaused ? this.rerender() : this.refresh()
  }
}

customElements.define('rq-events', Events)
