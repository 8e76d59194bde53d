// Queues: backlog, latency and failures, and the shared limits. Rows keep their order until the user sorts again.
import { html } from '../lib/html.js'
import { count, exact, formatDuration, formatElapsed, waiting } from '../lib/format.js'
import { icon, queue, state } from '../lib/icons.js'
import { button, empty, filter, pageHeader, table } from '../lib/components.js'
import { get, read } from '../lib/api.js'
import { completeRows, now, queueList, queues } from '../lib/cluster.js'
import { limitsSection, sharedLimits } from '../lib/limits.js'
import { exactFirst, isNamed } from '../lib/matching.js'
import { rowOf } from '../lib/model.js'
import { queuePage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 50
const ROWS_FIRST = 25 // rendered first, because all rows at once would block the main thread too long

// title, class, and sort field if it is known for all queues
const COLUMNS = [
  ['Queue', '', 'name'],
  ['Waiting', 'n', 'waiting'],
  ['Latency', 'n wide', 'oldest'],
  ['Running', 'n wide', 'running'],
  ['p95 run time', 'n wide spare'],
  ['Suspended', 'n wide optional', 'suspended'],
  ['Scheduled', 'n wide optional', 'scheduled'],
  ['Retrying', 'n wide optional', 'retrying'],
  ['Blocked', 'n wide optional', 'blocked'],
  ['Kept', 'n wide spare', 'ended'],
  ['Dead-lettered', 'n', 'failed'],
]

const number = (value, kind = '', shown = count(value)) => html`<td class="n ${kind} ${!value && 'none'}">${shown}</td>`
const wait = (each) => (each.paused ? state('paused') : each.claimable ? formatDuration(now() - each.since) : '–')

const row = (ran) => (each) => html`
  <tr>
    <td class="fill">
      <a class="row-link" href="${queuePage(each.name)}">${queue(each.name)}</a>
      ${(each.claimable > 0 || each.paused) && html`<p class="under note">${wait(each)}${!each.paused && ' waiting'}</p>`}
    </td>
    ${number(each.waiting)}
    ${number(each.waiting || each.paused, 'wide', wait(each))}
    ${number(each.running, 'wide')}
    ${number(ran.get(each.name), 'wide spare',
      ran.get(each.name) === undefined ? '–' : formatElapsed(ran.get(each.name)))}
    ${number(each.suspended, 'wide optional')}
    ${number(each.scheduled, 'wide optional')}
    ${number(each.retrying, 'wide optional')}
    ${number(each.blocked, 'wide optional')}
    ${number(each.ended, 'wide spare')}
    ${number(each.failed)}
  </tr>`

const BY = {
  name: (a, b) => (a.name < b.name ? -1 : 1),
  oldest: (a, b) => (a.since ?? Infinity) - (b.since ?? Infinity),
}

class Queues extends Page {
  needsQueues = true
  by = 'waiting'
  query = ''
  positions = null
  rows = ROWS_FIRST

  async load() {
    if (this.isCached) this.positions = null
    const [list, limits] = await Promise.all([this.found(), sharedLimits()])
    const shown = await completeRows(this.sorted(list).slice(0, MAX_ROWS))
    const measured = shown.length > 0 && await get('/v1/durations', { exact: shown.map(({ name }) => name) })
    const times = measured ? measured.queues.filter(({ ran_ms: ran }) => ran) : []
    const rows = new Map(shown.map((each) => [each.name, each]))
    return {
      limits,
      list: list.map((each) => rows.get(each.name) ?? each),
      ran: new Map(times.map(({ name, ran_ms: { p95 } }) => [name, p95])),
    }
  }

  afterRender() {
    if (this.rows === MAX_ROWS) return
    this.rows = MAX_ROWS
    requestAnimationFrame(() => setTimeout(() => this.rerender()))
  }

  // Queues missing from a truncated list are found by prefix.
  async found() {
    const list = await queues()
    if (!this.namePrefix || !queueList.isTruncated) return list
    const { functions: others } = await read('/v1/job-counts',
      { prefix: this.namePrefix, sort: 'tasks', limit: MAX_ROWS })
    const names = new Set(list.map(({ name }) => name))
    return [...list, ...others.map(rowOf).filter(({ name }) => !names.has(name))]
  }

  onSearch(query, prefix) {
    this.query = query
    this.namePrefix = prefix
    this.rerender()
    if (queueList.isTruncated) this.refresh()
  }

  order({ value }) {
    this.by = value
    this.positions = null
    this.rerender()
    if (queueList.isTruncated) this.refresh()
  }

  get compare() { return BY[this.by] ?? ((a, b) => b[this.by] - a[this.by]) }

  sorted(list) {
    this.positions ??= new Map([...list].sort(this.compare).map(({ name }, n) => [name, n]))
    const position = ({ name }) => this.positions.get(name) ?? Infinity
    const found = list.filter(({ name }) => name.toLowerCase().includes(this.query))
    return exactFirst(found.sort((a, b) => position(a) - position(b)), this.namePrefix, ({ name }) => [name])
  }

  // Names the first queue that has no row, if it would get one by sorting again.
  sortHint(found) {
    const [first] = found.slice(MAX_ROWS).sort(this.compare)
    const rows = found.slice(0, MAX_ROWS).filter(({ name }) => !isNamed(name, this.query))
    const isDue = first && rows.some((each) => this.compare(first, each) < 0)
    return !!isDue && html`<p class="note sort-hint" role="status">${queue(first.name)} now belongs in this table.
      ${button('order', 'Sort again', { value: this.by })}</p>`
  }

  get columns() {
    return COLUMNS.map(([title, kind, field]) => [
      field
        ? html`<button class="sort" type="button" data-action="order" value="${field}">${title}${icon('down')}</button>`
        : title,
      kind,
      field === this.by && (field === 'name' || field === 'oldest' ? 'ascending' : 'descending'),
    ])
  }

  view({ list, ran, limits }) {
    const busiest = list.filter(({ claimable }) => claimable).sort((a, b) => b.claimable - a.claimable)[0]
    const found = this.sorted(list)
    const message = busiest
      ? html`<b>${busiest.name}</b> has the largest unpaused backlog: ${waiting(busiest.claimable)}, latency
          ${formatDuration(now() - busiest.since)}.`
      : list.some((each) => each.waiting) ? 'The waiting tasks are held back, and need no more workers.' : 'No backlog.'
    return html`
      ${pageHeader({
        title: 'Queues',
        message: html`<b>${queueList.isTruncated && 'At least '}${exact(list.length)} ${
          list.length === 1 ? 'queue' : 'queues'}.</b> ${message}`,
        actions: html`<a class="button" href="topics.html">Topics</a><a class="button" href="events.html">Events</a>`,
      })}
      ${list.length === 0 ? gettingStarted : html`
        ${filter('Filter queues', 'Filter by name', this.sortHint(found))}
        ${table('queues', this.columns, found.slice(0, this.rows).map(row(ran)))}
        <p class="note foot" aria-live="polite">${found.length
          ? `${Math.min(found.length, MAX_ROWS)} of ${exact(found.length)} queues`
          : `No queues match “${this.query}”. A queue is created by its first task.`}</p>`}
      <div>${limitsSection(limits)}</div>`
  }
}

const gettingStarted = empty('No tasks yet', 'Insert a task. Its queue is created automatically.',
  html`<rq-command line="raftq task put emails '{&quot;to&quot;: &quot;ada@example.org&quot;}'"></rq-command>`)

customElements.define('rq-queues', Queues)
