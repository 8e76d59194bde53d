// Events: a live tail of all queues or of one, which can be paused.
import { html } from '../lib/html.js'
import { clock, line, shellQuote } from '../lib/format.js'
import { state } from '../lib/icons.js'
import { button, empty, filter, pageHeader, segmented } from '../lib/components.js'
import { now } from '../lib/cluster.js'
import { describeEvent, follow, iconOf, queueOfEvent } from '../lib/events.js'
import { queuePage, taskPage } from '../lib/navigation/routes.js'
import { baseQueue, deadLetterQueue, hasEnded, resultQueue } from '../lib/model.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 50
const MAX_BUFFERED = 500 // events buffered for the filter; also the request limit
const KINDS = {
  all: [],
  failures: ['failed', 'retried', 'expired'],
  changes: ['moved', 'changed', 'deleted', 'paused', 'resumed', 'configured'],
}
// Except renewals, which are too frequent.
const ALL = ['inserted', 'claimed', 'done', 'arrived', 'released', 'collected', ...KINDS.failures, ...KINDS.changes]

const queueLink = (queue) => html`<a href="${queuePage(queue)}">${hasEnded({ queue }) ? baseQueue(queue) : queue}</a>`

const row = (event) => html`
  <li>
    <time>${clock(event.at)}</time>
    ${state(iconOf(event), event.kind)}
    <p>${queueLink(queueOfEvent(event))}
      ${event.id && html`<a class="id" href="${taskPage(event.id)}">${event.id}</a>`} ${describeEvent(event, now())}</p>
  </li>`

// If the query is the whole id or queue of some events, only those match.
function matching(events, query) {
  const whole = events.filter(({ id, queue, to }) => [id, queue, to].some((name) => name?.toLowerCase() === query))
  const hasQuery = (event) => Object.values(event).join('\n').toLowerCase().includes(query)
  return whole.length ? whole : events.filter(hasQuery)
}

class Events extends Page {
  queue = this.params.get('queue') || undefined
  exact = this.queue && [this.queue, deadLetterQueue(this.queue), resultQueue(this.queue)]
  kind = 'all'
  query = ''
  isPaused = false
  events = []
  next = null

  async load() {
    if (this.isPaused) return this.events
    const { kind, exact } = this
    const isFirst = !this.next
    const next = this.next ??= follow({ kind: KINDS[kind].length ? KINDS[kind] : ALL, exact, limit: MAX_BUFFERED })
    const events = await next()
    if (next !== this.next) return this.events // the filter has changed meanwhile
    this.events = [...events.reverse(), ...this.events].slice(0, MAX_BUFFERED)
    this.isTruncated = !isFirst && events.length === MAX_BUFFERED
    return this.events
  }

  view(events) {
    const { query, queue } = this
    const shown = query ? matching(events, query) : events
    const [newest] = events
    const options = this.exact?.map((name) => `--exact=${shellQuote(name)}`).join(' ')
    return html`
      ${pageHeader({
        breadcrumb: html`<a href="queues.html">Queues</a>${queue
          && html`<span>/</span><a href="${queuePage(queue)}">${queue}</a>`}`,
        title: 'Events',
        message: [
          this.isPaused ? 'Paused.' : !newest ? 'No events yet.'
            : this.isTruncated ? 'The event rate is too high to show every event.' : 'Newest first.',
          !queue && !!this.cluster.shard && ` Only the queues of shard ${this.cluster.shard}.`,
        ],
        actions: button('togglePause', this.isPaused ? 'Resume' : 'Pause', { key: '.' }),
      })}
      ${filter('Filter events', 'Filter by task ID, queue, worker or error',
        segmented('select', 'Kind', Object.keys(KINDS), this.kind))}
      <div>${!shown.length && (query || this.kind !== 'all')
        && empty('No event matches', `The filter covers at most the newest ${MAX_BUFFERED} events.`)}</div>
      <ol class="history stream">${shown.slice(0, MAX_ROWS).map(row)}</ol>
      <rq-command line="${line('raftq tail', [], options)}"></rq-command>`
  }

  onSearch(query) {
    this.query = query
    this.rerender()
  }

  select({ value }) {
    Object.assign(this, { kind: value, events: [], next: null })
    return this.refresh()
  }

  togglePause() {
    this.isPaused = !this.isPaused
    return this.isPaused ? this.rerender() : this.refresh()
  }
}

customElements.define('rq-events', Events)
