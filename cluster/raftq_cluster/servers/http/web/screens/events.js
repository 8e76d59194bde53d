// Events: what happens, as it happens, in all queues or in one; held as soon as somebody wants to read.
import { html } from '../parts/html.js'
import { clock, line, word } from '../parts/format.js'
import { state } from '../parts/marks.js'
import { choice, filter, head, press } from '../parts/page.js'
import { get } from '../parts/api.js'
import { members, now } from '../parts/cluster.js'
import { indexOf, markOf, saysOf } from '../parts/events.js'
import { queuePage, taskPage } from '../parts/screens.js'
import { Screen } from '../parts/screen.js'

const MAX_ROWS = 50
const ENTRIES = 20 // of the log, to begin with
const MAX_KEPT = 500 // that the filter searches; as many are read at once
const KINDS = {
  all: [],
  failures: ['failed', 'retried', 'expired'],
  changes: ['moved', 'changed', 'deleted', 'paused', 'resumed', 'configured'],
}
// But for renewals, of which there are too many to read.
const ALL = ['inserted', 'claimed', 'done', 'arrived', 'released', 'collected', ...KINDS.failures, ...KINDS.changes]

const row = (event) => html`
  <li>
    <time>${clock(event.at)}</time>
    ${state(markOf(event), event.kind)}
    <p><a href="${queuePage(event.queue)}">${event.queue}</a>
      ${event.id && html`<a class="id" href="${taskPage(event.id)}">${event.id}</a>`} ${saysOf(event, now())}</p>
  </li>`

class Events extends Screen {
  queue = this.given.get('queue') ?? undefined
  kind = 'all'
  part = ''
  isHeld = false
  events = []
  after = null

  // Most of the last entries have events; rare kinds are looked for in all that the node still has.
  async look() {
    if (this.isHeld) return this.events
    const { kind } = this
    const { index } = await members()
    this.after ??= KINDS[kind].length || this.queue ? '0' : String(Math.max(0, index - ENTRIES))
    const { events, cursor } = await this.read(KINDS[kind].length ? KINDS[kind] : ALL)
    if (kind !== this.kind) return this.events // the reader has chosen another one meanwhile
    this.events = [...events.reverse(), ...this.events].slice(0, MAX_KEPT)
    this.isPart = events.length === MAX_KEPT
    // Where more happens than can be read, the next look skips to the newest: as many entries before the end.
    const entries = this.isPart ? indexOf(events[0]) - indexOf(events.at(-1)) + 1 : 0
    this.after = this.isPart ? String(Math.max(indexOf(events[0]), index - entries)) : cursor
    return this.events
  }

  async read(kind) {
    try {
      return await get('/v1/events', { after: this.after, kind, prefix: this.queue, limit: MAX_KEPT })
    } catch (problem) {
      if (problem.code !== 'events_gone') throw problem
      return { events: [], cursor: '0' }
    }
  }

  view(events) {
    const { part, queue } = this
    const shown = part ? events.filter((event) => JSON.stringify(event).toLowerCase().includes(part)) : events
    const [newest] = events
    return html`
      ${head({
        trail: html`<a href="queues.html">Queues</a>${queue && html`<span>/</span><a href="${queuePage(queue)}">${queue}</a>`}`,
        title: this.isHeld ? 'Held' : 'What happens now',
        says: !newest ? 'Nothing has happened yet.'
          : this.isPart ? 'More happens than can be shown: here is a part of it.' : 'The newest events come first.',
        presses: press('hold', this.isHeld ? 'Go on' : 'Hold', { key: '.' }),
      })}
      ${filter('Filter events', 'Part of a task’s id, a queue, a worker or an error',
        choice('choose', 'Kind', Object.keys(KINDS), this.kind))}
      <ol class="story stream">${shown.slice(0, MAX_ROWS).map(row)}</ol>
      <rq-command line="${line('raftq tail', [], queue && `--prefix=${word(queue)}`)}"></rq-command>`
  }

  typed(part) {
    this.part = part
    this.redraw()
  }

  choose({ value }) {
    Object.assign(this, { kind: value, events: [], after: null })
    return this.refresh()
  }

  hold() {
    this.isHeld = !this.isHeld
    return this.isHeld ? this.redraw() : this.refresh()
  }
}

customElements.define('rq-events', Events)
