// Queues: which one has the most to do, waits longest, fails. Each keeps its row until the reader orders them anew.
import { html } from '../parts/html.js'
import { count, exact, span, took, waiting } from '../parts/format.js'
import { icon, queue, state } from '../parts/marks.js'
import { empty, filter, head, table } from '../parts/page.js'
import { get, read } from '../parts/api.js'
import { listed, now, queues, whole } from '../parts/cluster.js'
import { grouped } from '../parts/places.js'
import { queuePage } from '../parts/screens.js'
import { Screen } from '../parts/screen.js'

const MAX_ROWS = 50
const ROWS_FIRST = 25 // fill most windows; the others follow, since all together block the page for too long

// title, class, field to order by, if the node tells it of all queues
const COLUMNS = [
  ['Queue', '', 'name'],
  ['Waiting', 'n', 'waiting'],
  ['Longest wait', 'n wide', 'oldest'],
  ['Running', 'n wide', 'running'],
  ['95 % run in', 'n wide spare'],
  ['Scheduled', 'n wide spare', 'scheduled'],
  ['Finished', 'n wide spare', 'finished'],
  ['Failed', 'n', 'failed'],
]

const number = (value, kind = '', shown = count(value)) => html`<td class="n ${kind} ${!value && 'none'}">${shown}</td>`
const wait = (each) => (each.paused ? state('paused') : each.waiting ? span(now() - each.oldest) : '–')

const row = (ran) => (each) => html`
  <tr>
    <td class="fill">
      <a class="cover" href="${queuePage(each.name)}">${queue(each.name)}</a>
      ${(each.waiting > 0 || each.paused) && html`<p class="under note">${wait(each)}${!each.paused && ' waiting'}</p>`}
    </td>
    ${number(each.waiting)}
    ${number(each.waiting || each.paused, 'wide', wait(each))}
    ${number(each.running, 'wide')}
    ${number(ran.get(each.name), 'wide spare', ran.get(each.name) === undefined ? '–' : took(ran.get(each.name)))}
    ${number(each.scheduled, 'wide spare')}
    ${number(each.finished, 'wide spare')}
    ${number(each.failed)}
  </tr>`

const BY = {
  name: (a, b) => (a.name < b.name ? -1 : 1),
  oldest: (a, b) => (a.oldest ?? Infinity) - (b.oldest ?? Infinity),
}

class Queues extends Screen {
  needsQueues = true
  by = 'waiting'
  part = ''
  places = null
  rows = ROWS_FIRST

  async look() {
    if (this.isOld) this.places = null
    const list = await this.found()
    const shown = await whole(this.arranged(list).slice(0, MAX_ROWS))
    const measured = shown.length > 0 && await get('/v1/durations', { exact: shown.map(({ name }) => name) })
    const times = measured ? measured.queues.filter(({ ran_ms: ran }) => ran) : []
    const rows = new Map(shown.map((each) => [each.name, each]))
    return {
      list: list.map((each) => rows.get(each.name) ?? each),
      ran: new Map(times.map(({ name, ran_ms: { p95 } }) => [name, p95])),
    }
  }

  drawn() {
    if (this.rows === MAX_ROWS) return
    this.rows = MAX_ROWS
    requestAnimationFrame(() => setTimeout(() => this.redraw()))
  }

  // Queues that are not listed can be found by how their names begin.
  async found() {
    const list = await queues()
    if (!this.begins || !listed.isPart) return list
    const { queues: others } = await read('/v1/queues', { prefix: this.begins, sort: 'tasks', limit: MAX_ROWS })
    const names = new Set(list.map(({ name }) => name))
    return [...list, ...grouped(others).filter(({ name }) => !names.has(name))]
  }

  typed(part, begins) {
    this.part = part
    this.begins = begins
    this.redraw()
    if (listed.isPart) this.refresh()
  }

  order({ value }) {
    this.by = value
    this.places = null
    this.redraw()
    if (listed.isPart) this.refresh()
  }

  arranged(list) {
    const by = BY[this.by] ?? ((a, b) => b[this.by] - a[this.by])
    this.places ??= new Map([...list].sort(by).map(({ name }, n) => [name, n]))
    const place = ({ name }) => this.places.get(name) ?? Infinity
    return list.filter(({ name }) => name.toLowerCase().includes(this.part)).sort((a, b) => place(a) - place(b))
  }

  get heads() {
    return COLUMNS.map(([title, kind, field]) => [
      field ? html`<button class="sort" type="button" data-press="order" value="${field}">${title}${icon('down')}</button>` : title,
      kind,
      field === this.by && (field === 'name' || field === 'oldest' ? 'ascending' : 'descending'),
    ])
  }

  view({ list, ran }) {
    const busiest = [...list].filter(({ paused }) => !paused).sort((a, b) => b.waiting - a.waiting)[0]
    const found = this.arranged(list)
    const says = busiest?.waiting
      ? html`<b>${busiest.name}</b> has the most to do: ${waiting(busiest.waiting)}, the oldest for
          ${span(now() - busiest.oldest)}.`
      : 'Nothing waits for a worker.'
    return html`
      ${head({ title: list.length === 1 ? 'One queue' : `${listed.isPart ? 'At least ' : ''}${exact(list.length)} queues`, says,
        presses: html`<a class="button" href="events.html">Events</a>` })}
      ${list.length === 0 ? nothing : html`
        ${filter('Filter queues', 'Part of a name, such as payments')}
        ${table('queues', this.heads, found.slice(0, this.rows).map(row(ran)))}
        <p class="note foot" aria-live="polite">${found.length
          ? `${Math.min(found.length, MAX_ROWS)} of ${exact(found.length)} queues`
          : `No queue has “${this.part}” in its name. A queue appears with its first task.`}</p>`}`
  }
}

const nothing = empty('No tasks yet', 'Put one in; its queue appears by itself.',
  html`<rq-command line="raftq put emails '{&quot;to&quot;: &quot;ada@example.org&quot;}'"></rq-command>`)

customElements.define('rq-queues', Queues)
