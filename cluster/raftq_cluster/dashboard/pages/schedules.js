// Schedules: last and next runs. A schedule is a recurring task in the queue /APP/schedules.
import { html } from '../lib/html.js'
import { formatDuration, formatTime, line, valuePreview, zone } from '../lib/format.js'
import { state } from '../lib/icons.js'
import { button, pageHeader, table } from '../lib/components.js'
import { runAction } from '../lib/progress.js'
import { triggerSchedule } from '../lib/actions.js'
import { read, SHORT_VALUES } from '../lib/api.js'
import { now, queues } from '../lib/cluster.js'
import { durationOf, recordsOrNone, stateMark } from '../lib/history.js'
import { runs, RUNS } from '../lib/sparklines.js'
import { isSchedules, parseSchedule } from '../lib/model.js'
import { historyPage, queuePage, recordPage, taskPage } from '../lib/routes.js'
import { Page } from '../lib/page.js'

const COLUMNS = [
  ['Name'], ['Schedule', 'wide'], ['Recent runs', 'wide'], ['Last run', 'wide'], [`Next run (${zone()})`, 'n'],
  ['Actions', 'wide sr-only'],
]

const LATE_MS = 10_000
const MAX_ROWS = 50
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
      <p class="note wide"><a class="above" href="${queuePage(schedule.queue)}">${schedule.queue}</a></p>
    </td>
    <td class="wide">${expressionOf(schedule)}${!isInterval(schedule) && html`<p class="note">${schedule.timezone}</p>`}</td>
    <td class="wide">${records.length > 0 && html`
      <a class="above block" href="${historyPage({ queue: schedule.queue })}"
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

function headline(all) {
  const [next] = all
  const late = all.filter(({ task, schedule }) => !schedule.isPaused && now() - task.at > LATE_MS)
  if (late.length) {
    const who = late.length === 1 ? `${late[0].schedule.name} is` : `${late.length} schedules are`
    return { title: `${who} overdue`, message: 'An app’s workers run its schedules. Check that one is running.' }
  }
  const failed = all.filter(({ last }) => last?.state === 'failed' || last?.isFailing)
  if (failed.length) {
    const [{ task, schedule, last }] = failed
    const how = last.isFailing ? 'is failing' : 'failed on the last run'
    return {
      title: failed.length === 1 ? `${schedule.name} ${how}` : `${failed.length} schedules are failing`,
      message: schedule.isPaused ? 'Schedules are paused.' : html`<b>${schedule.name}</b> ${when(task)}.`,
    }
  }
  if (next.schedule.isPaused) {
    return { title: 'All schedules are paused', message: 'No scheduled jobs run until they are resumed.' }
  }
  const others = all.length === 1 ? 'It is the only schedule.' : `There are ${all.length} schedules.`
  return { title: `${next.schedule.name} runs next`, message: html`<b>It ${when(next.task)}.</b> ${others}` }
}

class Schedules extends Page {
  needsQueues = true

  async load() {
    const list = await queues()
    const scheduleQueues = list.filter(({ name }) => isSchedules(name))
    const found = await Promise.all(scheduleQueues.map(async ({ name, paused }) => {
      const { tasks } = await read('/v1/tasks', { queue: name, limit: 1000, ...SHORT_VALUES })
      return tasks.map((task) => ({ task, schedule: parseSchedule(task) }))
        .map((each) => (paused && each.schedule ? { ...each, schedule: { ...each.schedule, isPaused: true } } : each))
    }))
    const [all, invalid] = [true, false].map((is) => found.flat().filter(({ schedule }) => !!schedule === is)
      .sort((a, b) => a.schedule?.isPaused - b.schedule?.isPaused || a.task.at - b.task.at).slice(0, MAX_ROWS))
    const ids = all.map(({ schedule }) => schedule.lastJob).filter(Boolean)
    const jobs = ids.length ? (await read('/v1/tasks', { id: ids, limit: ids.length, omit_values: true })).tasks : []
    const known = all.map(async (each) => {
      const records = await recordsOrNone({ queue: each.schedule.queue }, RUNS)
      return { ...each, records, last: lastOf(each.schedule, jobs, records) }
    })
    return { all: await Promise.all(known), invalid }
  }

  view({ all, invalid }) {
    const rest = invalid.length > 0 && table('invalid', COLUMNS, invalid.map(invalidRow))
    if (!all.length) {
      return html`${pageHeader({
        title: 'No schedules',
        message: 'Add a schedule to a job, and the app’s workers will run it.',
      })}<pre class="call">${EXAMPLE}</pre>${rest}`
    }
    return html`
      ${pageHeader(headline(all))}
      ${table('schedules', COLUMNS, all.map(row))}${rest}`
  }

  async run({ value: id }) {
    const { schedule: { name } } = this.data.all.find(({ task }) => task.id === id)
    await runAction(() => triggerSchedule(id), (job) => `${name} enqueued as ${job.id}`, line('raftq schedules trigger', [id]))
  }
}

customElements.define('rq-schedules', Schedules)
