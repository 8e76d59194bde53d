// Schedules: last and next runs. A schedule is a recurring task in the queue /APP/raftq-schedules.
import { html } from '../lib/html.js'
import { exact, formatDuration, formatTime, line, valuePreview, zone } from '../lib/format.js'
import { state } from '../lib/icons.js'
import { button, pageHeader, table } from '../lib/components.js'
import { runAction } from '../lib/progress.js'
import { triggerSchedule } from '../lib/actions.js'
import { read, SHORT_VALUES } from '../lib/api.js'
import { now, queues } from '../lib/cluster.js'
import { durationOf, recordsOrNone, stateMark } from '../lib/history.js'
import { runs, RUNS } from '../lib/sparklines.js'
import { isSchedules, parseSchedule } from '../lib/model.js'
import { historyPage, queuePage, recordPage, schedulesPage, taskPage } from '../lib/routes.js'
import { Page } from '../lib/page.js'

const COLUMNS = [
  ['Name'], ['Schedule', 'wide'], ['Recent runs', 'wide'], ['Last run', 'wide'], [`Next run (${zone()})`, 'n'],
  ['Actions', 'wide sr-only'],
]

const LATE_MS = 10_000
const MAX_ROWS = 100
const MAX_RECORDS = 100 // of one function, in which the runs of its schedules are searched
const MAX_ARGUMENTS = 60 // characters
const MAX_ERROR = 200 // characters
const EXAMPLE = '@app.job(schedule="0 3 * * *", timezone="Europe/Berlin")\ndef nightly_report() -> None: ...'

const isInterval = ({ rule }) => /^(\d+[a-z]+)+$/.test(rule)
const expressionOf = (schedule) => (isInterval(schedule) ? `every ${schedule.rule}` : html`<code>${schedule.rule}</code>`)

// The last run: its record, or else its job. Without either, nothing says how it ended.
function lastOf({ lastJob: id }, jobs, records) {
  const job = jobs.find((each) => each.id === id)
  const state = job?.state
  const record = records.find((each) => each.id === id && (!job || each.state === state))
  if (record) return { record, state: record.state }
  return id && { job, state: state ?? 'ended', isFailing: !!job?.err && !job.cancelled && state !== 'failed' }
}

const markOf = (last) => (last.isFailing ? state('failed', 'failing') : state(last.state, last.state === 'failed' ? 'failed' : undefined))

function lastRun({ last }) {
  if (!last) return html`<span class="note">never</span>`
  const { job, record } = last
  if (record) {
    return html`<a class="above" href="${recordPage(record)}">${stateMark(record)}</a>
      <p class="note">${formatTime(record.ended, now())}${durationOf(record) && `, took ${durationOf(record)}`}</p>`
  }
  const mark = markOf(last)
  return job ? html`<a class="above" href="${taskPage(job.id)}">${mark}</a>
    <p class="note">started ${formatTime(job.created, now())}${job.err && `: ${job.err.split('\n')[0].slice(0, MAX_ERROR)}`}</p>` : mark
}

const row = (each) => {
  const { task, schedule, last } = each
  const records = last?.isFailing ? [{ state: 'failed' }, ...each.records].slice(0, RUNS) : each.records
  return html`
  <tr>
    <td class="name">
      <a class="row-link" href="${taskPage(task.id)}"><b>${schedule.name}</b></a>
      <p class="note under">${expressionOf(schedule)}</p>
      ${last && html`<p class="note under">${markOf(last)}</p>`}
      <p class="note wide"><a class="above" href="${queuePage(schedule.queue)}">${schedule.queue}</a>${task.group && html`,
        group <a class="above" href="${schedulesPage({ group: task.group })}">${task.group}</a>`}</p>
      ${!!task.value.arguments && html`
        <p class="note">${valuePreview({ value: task.value.arguments }).slice(0, MAX_ARGUMENTS)}</p>`}
    </td>
    <td class="wide">${expressionOf(schedule)}${!isInterval(schedule) && html`<p class="note">${schedule.timezone}</p>`}</td>
    <td class="wide">${records.length > 0 && html`
      <a class="above block" href="${historyPage({ path: schedule.queue, group: task.group })}"
        aria-label="Last runs of ${schedule.name}: ${records.map((each) => each.state).join(', ')}">${runs(records)}</a>`}</td>
    <td class="wide fill">${lastRun(each)}</td>
    <td class="n">${schedule.isPaused ? state('paused') : html`${task.at > now() ? `in ${formatDuration(task.at - now())}` : 'due now'}
      <p class="note">${formatTime(task.at, now())}</p>`}</td>
    <td class="n wide">
      ${button('run', 'Trigger', { kind: 'bare above', value: task.id, requires: `insert:${schedule.queue}` })}</td>
  </tr>`
}

const invalidRow = ({ task }) => html`
  <tr>
    <td class="name">
      <a class="row-link" href="${taskPage(task.id)}">${state('warning', 'Invalid schedule')}</a>
      <p class="note">${task.queue}</p>
    </td>
    <td class="wide clip fill" colspan="${COLUMNS.length - 1}"><code>${valuePreview(task)}</code></td>
  </tr>`

const when = ({ at }) => (at > now() ? `runs in ${formatDuration(at - now())}` : 'is due')

// `summary` describes a page that has only some of the schedules.
function headline(all, summary) {
  const [next] = all
  const where = summary ? ' on this page' : ''
  const late = all.filter(({ task, schedule }) => !schedule.isPaused && now() - task.at > LATE_MS)
  if (late.length) {
    const who = late.length === 1 ? `${late[0].schedule.name} is` : `${late.length} schedules${where} are`
    const more = late.some(({ task }) => task.group) ? ', and that the group is not paused' : ''
    return { title: `${who} overdue`, message: `An app’s workers run its schedules. Check that one is running${more}.` }
  }
  const failed = all.filter(({ last }) => last?.state === 'failed' || last?.isFailing)
  if (failed.length) {
    const [{ task, schedule, last }] = failed
    const how = last.isFailing ? 'is failing' : 'failed on the last run'
    return {
      title: failed.length === 1 ? `${schedule.name} ${how}` : `${failed.length} schedules${where} are failing`,
      message: schedule.isPaused ? 'Schedules are paused.' : html`<b>${schedule.name}</b> ${when(task)}.`,
    }
  }
  if (summary) return summary
  if (next.schedule.isPaused) {
    return { title: 'All schedules are paused', message: 'No scheduled jobs run until they are resumed.' }
  }
  const others = all.length === 1 ? 'It is the only schedule.' : `There are ${all.length} schedules.`
  return { title: `${next.schedule.name} runs next`, message: html`<b>It ${when(next.task)}.</b> ${others}` }
}

const form = ({ text, group }) => html`
  <form class="filters history-search" role="search">
    <label class="field text">Text in function, key or arguments
      <input type="text" name="text" value="${text}" maxlength="256"></label>
    <label class="field">Group<input type="text" name="group" value="${group}" maxlength="64" pattern="\\S*"></label>
    <button type="submit">Search</button>
  </form>`

// One page, app by app, starting at the cursor `start` in the queue `from`. -> { found, next }
async function readPage(apps, filters, { from = '', start = '0' }) {
  const found = []
  for (const { name, paused } of apps.filter((app) => app.name >= from).sort((a, b) => (a.name < b.name ? -1 : 1))) {
    for (let cursor = name === from ? start : '0'; cursor;) {
      if (found.length >= MAX_ROWS) return { found, next: { from: name, start: cursor } }
      const page = await read('/v1/tasks', { queue: name, ...filters, cursor, limit: MAX_ROWS - found.length, ...SHORT_VALUES })
      for (const task of page.tasks) {
        const schedule = parseSchedule(task)
        found.push({ task, schedule: schedule && { ...schedule, isPaused: paused || schedule.isPaused } })
      }
      cursor = page.next
    }
  }
  return { found }
}

// Adds each schedule's own runs: those among its function's latest records, and the last one in any case.
async function withRuns(rows, group) {
  const ids = rows.map(({ schedule }) => schedule.lastJob).filter(Boolean)
  const jobs = ids.length ? (await read('/v1/tasks', { id: ids, limit: ids.length, omit_values: true })).tasks : []
  const functions = rows.map(({ schedule }) => schedule.queue)
  const latest = new Map([...new Set(functions)].map((queue) => {
    const limit = Math.min(MAX_RECORDS, RUNS * functions.filter((each) => each === queue).length)
    return [queue, recordsOrNone({ queue, group }, limit)]
  }))
  return Promise.all(rows.map(async ({ task, schedule }) => {
    const { queue, lastJob: id } = schedule
    const records = (await latest.get(queue)).filter((each) => each.id === id || each.schedule === task.value.key)
    if (id && ![...records, ...jobs].some((each) => each.id === id)) records.push(...await recordsOrNone({ queue, id }, 1))
    return { task, schedule, records: records.slice(0, RUNS), last: lastOf(schedule, jobs, records) }
  }))
}

class Schedules extends Page {
  needsQueues = true
  filters = Object.fromEntries([...this.params].filter(([name, value]) => value && ['text', 'group'].includes(name)))

  connectedCallback() {
    super.connectedCallback()
    this.addEventListener('submit', ({ target }) => { location.href = schedulesPage(Object.fromEntries(new FormData(target))) })
  }

  async load() {
    const apps = (await queues()).filter(({ name }) => isSchedules(name))
    const { found, next } = await readPage(apps, this.filters, Object.fromEntries(this.params))
    const [valid, invalid] = [true, false].map((is) => found.filter(({ schedule }) => !!schedule === is)
      .sort((a, b) => a.schedule?.isPaused - b.schedule?.isPaused || a.task.at - b.task.at))
    const total = apps.reduce((sum, app) => sum + app.waiting + app.running + app.scheduled + app.retrying, 0)
    return { all: await withRuns(valid, this.filters.group), invalid, next, total }
  }

  view({ all, invalid, next, total }) {
    const rest = invalid.length > 0 && table('invalid', COLUMNS, invalid.map(invalidRow))
    const summary = (next || this.params.has('from') || Object.keys(this.filters).length > 0) && {
      title: `${all.length} of ${exact(total)} ${total === 1 ? 'schedule' : 'schedules'}`,
      message: 'Only this page is sorted by next run, and checked for failing or overdue schedules.',
    }
    if (!all.length && !summary) {
      return html`${pageHeader({
        title: 'No schedules',
        message: 'Add a schedule to a job, and the app’s workers will run it.',
      })}<pre class="call">${EXAMPLE}</pre>${rest}`
    }
    return html`
      ${pageHeader(headline(all, summary))}
      ${form(this.filters)}
      ${all.length > 0 && table('schedules', COLUMNS, all.map(row))}${rest}
      ${next && html`<p class="foot"><a class="button" href="${schedulesPage({ ...this.filters, ...next })}">Next page</a></p>`}`
  }

  async run({ value: id }) {
    const { schedule: { name, queue }, task: { value: { key } } } = this.data.all.find(({ task }) => task.id === id)
    await runAction(() => triggerSchedule(queue, key), (job) => `${name} enqueued as ${job.id}`, line('raftq schedules trigger', key ? [queue, key] : [queue]))
  }
}

customElements.define('rq-schedules', Schedules)
