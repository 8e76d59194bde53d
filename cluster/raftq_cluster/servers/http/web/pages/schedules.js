// Schedules: last and next runs. A schedule is a recurring task in the queue /APP/schedules.
import { html } from '../lib/html.js'
import { formatDuration, formatTime, line, valuePreview, zone } from '../lib/format.js'
import { state } from '../lib/icons.js'
import { button, pageHeader, table } from '../lib/components.js'
import { runAction } from '../lib/progress.js'
import { modify, read, SHORT_VALUES } from '../lib/api.js'
import { now, queues } from '../lib/cluster.js'
import { runs } from '../lib/sparklines.js'
import { isSchedules, parseSchedule, stateOf } from '../lib/model.js'
import { series as seriesOf } from '../lib/series.js'
import { queuePage, taskPage } from '../lib/routes.js'
import { Page } from '../lib/page.js'

const COLUMNS = [
  ['Name'], ['Schedule', 'wide'], ['Last hour', 'wide'], ['Last run', 'wide'], [`Next run (${zone()})`, 'n'],
  ['Actions', 'wide sr-only'],
]

const LATE_MS = 10_000
const MAX_ROWS = 50
const EXAMPLE = '@app.job(schedule="0 3 * * *", timezone="Europe/Berlin")\ndef nightly_report() -> None: ...'

const isInterval = ({ rule }) => /^(\d+[a-z]+)+$/.test(rule)
const expressionOf = (schedule) => (isInterval(schedule) ? `every ${schedule.rule}` : html`<code>${schedule.rule}</code>`)

// The job of the last run. A successful one is gone, unless its result is retained.
function lastOf({ lastJob: id }, jobs) {
  if (!id) return null
  const job = jobs.find((each) => each.id === id)
  return { job, state: job ? stateOf(job, now()) : 'finished' }
}
const LABELS = { scheduled: 'retrying', failed: 'failed' }

function lastRun({ last }) {
  if (!last) return html`<span class="note">never</span>`
  const { job, state: name } = last
  const mark = state(name, LABELS[name])
  return job ? html`<a class="above" href="${taskPage(job.id)}">${mark}</a>
    <p class="note">started ${formatTime(job.created, now())}</p>` : mark
}

const row = (each) => {
  const { task, schedule, series, last } = each
  return html`
  <tr>
    <td class="name">
      <a class="row-link" href="${taskPage(task.id)}"><b>${schedule.name}</b></a>
      <p class="note under">${expressionOf(schedule)}</p>
      ${last && html`<p class="note under">${state(last.state, LABELS[last.state])}</p>`}
      <p class="note wide"><a class="above" href="${queuePage(schedule.queue)}">${schedule.queue}</a></p>
    </td>
    <td class="wide">${expressionOf(schedule)}${!isInterval(schedule) && html`<p class="note">${schedule.timezone}</p>`}</td>
    <td class="wide">${runs(series)}</td>
    <td class="wide fill">${lastRun(each)}</td>
    <td class="n">${schedule.isPaused ? state('paused') : html`${task.at > now() ? `in ${formatDuration(task.at - now())}` : 'due now'}
      <p class="note">${formatTime(task.at, now())}</p>`}</td>
    <td class="n wide">
      ${button('run', 'Run now', { kind: 'bare above', value: task.id, requires: `insert:${schedule.queue}` })}</td>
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
  const failed = all.filter(({ last }) => last?.state === 'failed')
  if (failed.length) {
    const [{ task, schedule }] = failed
    return {
      title: `${failed.length === 1 ? schedule.name : `${failed.length} schedules`} failed on the last run`,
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
    const known = all.map(async (each) => (
      { ...each, last: lastOf(each.schedule, jobs), series: await seriesOf(each.schedule.queue) }))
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
    const { schedule: { queue, name, args } } = this.data.all.find(({ task }) => task.id === id)
    const put = () => modify({ inserts: [{ queue, value: args }] })
    await runAction(put, ({ inserted: [task] }) => `${name} enqueued as ${task.id}`,
      line('raftq put', [queue, JSON.stringify(args)]))
  }
}

customElements.define('rq-schedules', Schedules)
