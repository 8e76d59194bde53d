// Schedules: did the last runs go well, what runs next, and by which rule. A schedule is a task in the queue /APP/schedules that comes back.
import { html } from '../parts/html.js'
import { line, moment, span, valueLine, zone } from '../parts/format.js'
import { state } from '../parts/marks.js'
import { head, press, table } from '../parts/page.js'
import { told } from '../parts/progress.js'
import { modify, read, SHORT } from '../parts/api.js'
import { now, queues } from '../parts/cluster.js'
import { runs } from '../parts/drawings.js'
import { isSchedules, scheduleOf, stateOf } from '../parts/places.js'
import { series as seriesOf } from '../parts/series.js'
import { queuePage, taskPage } from '../parts/screens.js'
import { Screen } from '../parts/screen.js'

const HEADS = [
  ['Schedule'], ['Rule', 'wide'], ['Last hour', 'wide'], ['Last run', 'wide'], [`Next, ${zone()}`, 'n'],
  ['Actions', 'wide unseen'],
]

const LATE_MS = 10_000
const MAX_ROWS = 50
const EXAMPLE = '@app.job(schedule="0 3 * * *", timezone="Europe/Berlin")\ndef nightly_report() -> None: ...'

const isInterval = ({ rule }) => /^(\d+[a-z]+)+$/.test(rule)
const ruleOf = (schedule) => (isInterval(schedule) ? `every ${schedule.rule}` : html`<code>${schedule.rule}</code>`)

// The job of the last run; one that has ended well is gone, unless its result is kept.
function lastOf({ lastJob: id }, jobs) {
  if (!id) return null
  const job = jobs.find((each) => each.id === id)
  return { job, state: job ? stateOf(job, now()) : 'finished' }
}
const WORDS = { scheduled: 'runs again', finished: 'ended' }

function lastRun({ last }) {
  if (!last) return html`<span class="note">none yet</span>`
  const { job, state: name } = last
  const mark = state(name, WORDS[name])
  return job ? html`<a class="above" href="${taskPage(job.id)}">${mark}</a>
    <p class="note">began ${moment(job.created, now())}</p>` : mark
}

const row = (each) => {
  const { task, schedule, series, last } = each
  return html`
  <tr>
    <td class="name">
      <a class="cover" href="${taskPage(task.id)}"><b>${schedule.name}</b></a>
      <p class="note under">${ruleOf(schedule)}</p>
      ${last && html`<p class="note under">${state(last.state, WORDS[last.state])}</p>`}
      <p class="note wide"><a class="above" href="${queuePage(schedule.queue)}">${schedule.queue}</a></p>
    </td>
    <td class="wide">${ruleOf(schedule)}${!isInterval(schedule) && html`<p class="note">${schedule.timezone}</p>`}</td>
    <td class="wide">${runs(series)}</td>
    <td class="wide fill">${lastRun(each)}</td>
    <td class="n">${schedule.isPaused ? state('paused') : html`${task.at > now() ? `in ${span(task.at - now())}` : 'is due'}
      <p class="note">${moment(task.at, now())}</p>`}</td>
    <td class="n wide">
      ${press('run', 'Run now', { kind: 'bare above', value: task.id, needs: `insert:${schedule.queue}` })}</td>
  </tr>`
}

const oddRow = ({ task }) => html`
  <tr>
    <td class="name">
      <a class="cover" href="${taskPage(task.id)}">${state('held', 'Not a schedule')}</a>
      <p class="note">${task.queue}</p>
    </td>
    <td class="wide clip fill" colspan="${HEADS.length - 1}"><code>${valueLine(task)}</code></td>
  </tr>`

const when = ({ at }) => (at > now() ? `runs in ${span(at - now())}` : 'is due')

function standing(all) {
  const [next] = all
  const late = all.filter(({ task, schedule }) => !schedule.isPaused && now() - task.at > LATE_MS)
  if (late.length) {
    const who = late.length === 1 ? `${late[0].schedule.name} is` : `${late.length} schedules are`
    return { title: `${who} late`, says: 'The workers of an app run its schedules: see that one is there.' }
  }
  const failed = all.filter(({ last }) => last?.state === 'failed')
  if (failed.length) {
    const [{ task, schedule }] = failed
    return {
      title: `${failed.length === 1 ? schedule.name : `${failed.length} schedules`} failed last time`,
      says: schedule.isPaused ? 'Schedules are paused.' : html`<b>${schedule.name}</b> ${when(task)}.`,
    }
  }
  if (next.schedule.isPaused) {
    return { title: 'All schedules are paused', says: 'Nothing runs by itself until they are resumed.' }
  }
  const others = all.length === 1 ? 'It is the only schedule.' : `There are ${all.length} schedules.`
  return { title: `${next.schedule.name} runs next`, says: html`<b>It ${when(next.task)}.</b> ${others}` }
}

class Schedules extends Screen {
  needsQueues = true

  async look() {
    const list = await queues()
    const places = list.filter(({ name }) => isSchedules(name))
    const found = await Promise.all(places.map(async ({ name, paused }) => {
      const { tasks } = await read('/v1/tasks', { queue: name, limit: 1000, ...SHORT })
      return tasks.map((task) => ({ task, schedule: scheduleOf(task) }))
        .map((each) => (paused && each.schedule ? { ...each, schedule: { ...each.schedule, isPaused: true } } : each))
    }))
    const [all, odd] = [true, false].map((is) => found.flat().filter(({ schedule }) => !!schedule === is)
      .sort((a, b) => a.schedule?.isPaused - b.schedule?.isPaused || a.task.at - b.task.at).slice(0, MAX_ROWS))
    const ids = all.map(({ schedule }) => schedule.lastJob).filter(Boolean)
    const jobs = ids.length ? (await read('/v1/tasks', { id: ids, limit: ids.length, omit_values: true })).tasks : []
    const known = all.map(async (each) => (
      { ...each, last: lastOf(each.schedule, jobs), series: await seriesOf(each.schedule.queue) }))
    return { all: await Promise.all(known), odd }
  }

  view({ all, odd }) {
    const rest = odd.length > 0 && table('odd', HEADS, odd.map(oddRow))
    if (!all.length) {
      return html`${head({
        title: 'No schedules',
        says: 'Declare one beside its function; the workers of the app see to it.',
      })}<pre class="call">${EXAMPLE}</pre>${rest}`
    }
    return html`
      ${head(standing(all))}
      ${table('schedules', HEADS, all.map(row))}${rest}`
  }

  async run({ value: id }) {
    const { schedule: { queue, name, given } } = this.seen.all.find(({ task }) => task.id === id)
    const put = () => modify({ inserts: [{ queue, value: given }] })
    await told(put, ({ inserted: [task] }) => `${name} runs once more, as ${task.id}`,
      line('raftq put', [queue, JSON.stringify(given)]))
  }
}

customElements.define('rq-schedules', Schedules)
