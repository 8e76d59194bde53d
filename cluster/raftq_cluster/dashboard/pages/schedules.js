// Schedules: the last runs and the next one of each.
import { html } from '../lib/html.js'
import { formatTime, valuePreview, zone } from '../lib/format.js'
import { state } from '../lib/icons.js'
import { empty, entered, groupField, pageHeader, pager, pathHint, searchForm, table } from '../lib/components.js'
import { get, read } from '../lib/api.js'
import { now } from '../lib/cluster.js'
import { headlineOf, recordsOrNone } from '../lib/history.js'
import {
  actionButton, addressOf, isCron, isOverdue, nameOf, nextRun, scheduleAction, timesOf, withHolds,
} from '../lib/schedules.js'
import { runs, RUNS } from '../lib/charts/sparklines.js'
import { schedulePage, schedulesPage, taskPage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'

const COLUMNS = [
  ['Name'], ['Schedule', 'wide'], ['Arguments', 'wide'], ['Last run', 'wide'],
  [`Next run (${zone()})`, 'n'], ['Actions', 'wide sr-only'],
]
const FILTERS = { path: 'App or function', group: 'Group', key: 'Key' }
const MAX_RECORDS = 100 // of one function, in which the runs of its schedules are searched
const EXAMPLE = '@app.job(schedule="0 3 * * *", timezone="Europe/Berlin")\ndef nightly_report() -> None: ...'

const isFailing = ({ last }) => last?.state === 'failed' || (!!last?.err && !last.cancelled)
const lastRun = ({ last }) =>
  (isFailing({ last }) && last.state !== 'failed' ? state('failed', 'failing') : state(last.state))

const row = (each) => html`
  <tr>
    <td class="name clip">
      <a class="row-link" href="${schedulePage(each)}"><b>${nameOf(each)}</b></a>
      <p class="note wide">${each.queue}${each.group && html`,
        group <a class="above" href="${schedulesPage({ group: each.group })}">${each.group}</a>`}</p>
      <p class="note under clip">${isFailing(each) ? lastRun(each) : timesOf(each)}</p></td>
    <td class="wide">${timesOf(each)}${isCron(each) && html`<p class="note">${each.timezone}</p>`}</td>
    <td class="wide fill clip"><code>${valuePreview({ value: each.arguments })}</code>
      <p class="note">${each.error || (isFailing(each) && headlineOf(each.last.err ?? each.last.error ?? ''))}</p></td>
    <td class="wide">${each.last ? html`<a class="above" href="${taskPage(each.last.id)}">${lastRun(each)}</a>
      <p role="img"
        aria-label="Last runs: ${each.records.map((record) => record.state).join(', ')}">${runs(each.records)}</p>`
      : html`<span class="note">${each.last_job ? 'ended' : 'never'}</span>`}</td>
    <td class="n">${nextRun(each)}${each.due && html`<p class="note">${formatTime(each.due, now())}</p>`}</td>
    <td class="n wide">${['trigger', each.paused ? 'resume' : 'pause']
      .map((verb) => actionButton(verb, each, 'bare above'))}</td>
  </tr>`

// Adds each schedule's ended runs among its function's latest records, and `last`: the task or the
// record of its last run.
async function withRuns(schedules, group) {
  const ids = schedules.map((each) => each.last_job).filter(Boolean)
  const tasks = ids.length ? (await read('/v1/tasks', { id: ids, omit_values: true })).tasks : []
  const latest = new Map([...new Set(schedules.map(({ queue }) => queue))].map((queue) =>
    [queue, recordsOrNone({ queue, group }, MAX_RECORDS)]))
  return Promise.all(schedules.map(async (each) => {
    const { queue, key, last_job: id } = each
    const records = (await latest.get(queue)).filter((record) => record.queue === queue && record.schedule === key)
    const last = tasks.find((task) => task.id === id) ?? records[0]
      ?? (id ? (await recordsOrNone({ queue, id }, 1))[0] : null)
    return { ...each, records: records.slice(0, RUNS), last }
  }))
}

function summary(all, isPart) {
  const counts = { overdue: isOverdue, failing: isFailing, paused: (each) => each.paused || each.isHeld }
  const notes = Object.entries(counts)
    .map(([what, test]) => all.some(test) && html`, <b>${all.filter(test).length} ${what}</b>`)
  return html`${all.length} ${all.length === 1 ? 'schedule' : 'schedules'}${isPart && ' on this page'}${notes}.`
}

class Schedules extends Page {
  heading = 'Schedules'
  filters = Object.fromEntries([...this.params].filter(([name, value]) => value && name in FILTERS))
  cursor = this.params.get('cursor') ?? undefined
  actions = Object.fromEntries(['trigger', 'pause', 'resume'].map((verb) =>
    [verb, (address) => scheduleAction(verb, this.data.all.find((each) => addressOf(each) === address))]))

  connectedCallback() {
    super.connectedCallback()
    this.addEventListener('submit', ({ target }) => { location.href = schedulesPage(entered(target)) })
  }

  async load() {
    const { schedules, next } = await get('/v1/schedules', { ...this.filters, cursor: this.cursor }, { isExact: true })
    // Sort by name: if sorted by time, rows would move under the pointer.
    schedules.sort((a, b) => (`${a.queue} ${a.key}` < `${b.queue} ${b.key}` ? -1 : 1))
    const others = this.filters.path && !schedules.length ? (await get('/v1/schedules')).schedules : []
    const all = await withRuns(await withHolds(schedules), this.group)
    return { all, next, known: others.map(({ queue }) => queue) }
  }

  searchForm() {
    return searchForm(Object.entries(FILTERS).map(([name, label]) => (name === 'group' ? groupField(this.group) : html`
      <label class="field">${label}<input type="text" name="${name}"
        value="${this.filters[name]}" placeholder="all"></label>`)))
  }

  view({ all, next }) {
    const isPart = !!(next || this.cursor)
    return html`
      ${pageHeader({ title: this.heading, message: summary(all, isPart) })}
      ${this.searchForm()}
      ${all.length ? table('schedules', COLUMNS, all.map(row)) : !isPart && this.nothing()}
      ${pager(next)}`
  }

  nothing() {
    return Object.keys(this.filters).length
      ? empty('No schedule matches', 'Try fewer filters.',
        pathHint(this.filters.path, this.data.known, (path) => schedulesPage({ ...this.filters, path })))
      : empty('No schedules yet', 'Give a job a schedule, and start its worker.',
        html`<pre class="call">${EXAMPLE}</pre>`)
  }
}

customElements.define('rq-schedules', Schedules)
