// Overview: is all well, what needs me, how much goes through.
import { html } from '../parts/html.js'
import { count, rate, span, tasks, waiting } from '../parts/format.js'
import { queue, state } from '../parts/marks.js'
import { empty, head, press, section, table } from '../parts/page.js'
import { trend } from '../parts/drawings.js'
import '../parts/chart.js'
import { get, read, SHORT } from '../parts/api.js'
import { series as seriesOf } from '../parts/series.js'
import { bears, listed, members, now, queues, remembered, seen, seesAll, whole } from '../parts/cluster.js'
import { problemList } from '../parts/problems.js'
import { isSchedules, scheduleOf } from '../parts/places.js'
import { queuePage } from '../parts/screens.js'
import { questionsSection } from '../parts/steps.js'
import { Screen } from '../parts/screen.js'

const WORDS = ['All is well', 'One problem needs attention', 'Two problems need attention', 'Three problems need attention', 'Four problems need attention']
const PROBLEMS_SHOWN = 4
const MANY = 20 // the node tells no more of a kind
const BUSIEST = 7
const SOONEST = 5
const TRENDS_MS = 15_000 // a step of the series

const figure = (name, value) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`

const queueRow = (trends) => (each, n) => html`
  <tr>
    <td class="fill"><a class="cover" href="${queuePage(each.name)}">${queue(each.name)}</a></td>
    <td class="n">${count(each.waiting)}</td>
    <td class="n wide">${each.paused ? state('paused') : each.waiting ? span(now() - each.oldest) : '–'}</td>
    <td class="wide">${trends[n] && trend(trends[n].done)}</td>
    <td class="n ${!each.failed && 'none'}">${count(each.failed)}</td>
  </tr>`

const scheduleRow = (task) => html`
  <tr>
    <td class="name"><a class="cover" href="schedules.html">${scheduleOf(task)?.name ?? 'not a schedule'}</a></td>
    <td class="n">${task.at > now() ? `in ${span(task.at - now())}` : 'is due'}</td>
  </tr>`

const HEADS = [['Queue'], ['Waiting', 'n'], ['Longest wait', 'n wide'], ['Done, last hour', 'wide'], ['Failed', 'n']]

// Errors that are new need somebody; older ones are told where nothing does.
function headline(problems, failed, isUrgent) {
  if (isUrgent) return `Urgent: ${headline(problems, failed).toLowerCase()}`
  if (!problems && failed) return `${tasks(failed)} ${failed === 1 ? 'has' : 'have'} failed, nothing else needs attention`
  return WORDS[problems] ?? (problems < MANY ? `${problems} problems need attention` : 'Many problems need attention')
}

async function nextRuns(list) {
  const places = list.filter(({ name }) => isSchedules(name)).slice(0, SOONEST)
  const found = await Promise.all(places.map(({ name }) => read('/v1/tasks', { queue: name, ...SHORT })))
  return found.flatMap((answer) => answer.tasks).sort((a, b) => !scheduleOf(a) - !scheduleOf(b) || a.at - b.at)
}

class Overview extends Screen {
  tellsOfLeader = true

  // The rows stay for some seconds, so that they do not change places all the time.
  trends = remembered(() => {
    this.busiest = this.list.filter(({ name }) => !isSchedules(name)).sort((a, b) => b.waiting - a.waiting).slice(0, BUSIEST)
    return Promise.all(this.busiest.map(({ name }) => seriesOf(name)))
  }, TRENDS_MS)

  async look() {
    const [cluster, list, { problems }, series] = await Promise.all([
      members(), queues(), get('/v1/problems'), seriesOf(),
    ])
    this.list = list
    const trends = await this.trends()
    const rows = await whole(this.busiest.map((each) => list.find(({ name }) => name === each.name) ?? each))
    const next = listed.isPart ? [] : await nextRuns(list) // all schedules have to be known
    return { cluster, total: listed.total, problems, series, rows, trends, next }
  }

  view({ cluster, total, problems, series, rows, trends, next }) {
    const { ready, failed, oldest_ready_at: oldest } = total
    const isUrgent = problems.some(({ severity }) => severity === 'critical')
    return html`
      ${head({
        title: headline(problems.filter(({ severity }) => severity !== 'note').length, failed, isUrgent),
        says: html`${ready
          ? html`${waiting(ready)}, the oldest for <b>${span(now() - oldest)}</b>.`
          : !isUrgent && 'No task waits for a worker.'} ${bears(cluster, problems)} ${!seesAll() && `Your token sees ${seen().join(', ')}.`}`,
      })}
      ${problemList(problems.slice(0, this.isWhole ? undefined : PROBLEMS_SHOWN))}
      ${problems.length > PROBLEMS_SHOWN && !this.isWhole && html`<p class="rest">
        ${press('whole', `Show ${problems.length}`, { kind: 'bare' })}</p>`}
      <dl class="figures">
        ${figure('Done a second', rate(series.rate))}
        ${figure('Running', count(total.claimed))}
        ${figure('Waiting', count(ready + total.paused))}
        ${figure('Longest wait', ready ? span(now() - oldest) : '–')}
        ${figure('Failed', count(failed))}
      </dl>
      <rq-chart class="section"></rq-chart>
      ${questionsSection(this.list)}
      ${rows.length + next.length === 0 ? !series.inserted.some(Boolean) && start : html`
        <div class="two">
          ${section('Queues with the most to do', html`<a href="queues.html">All queues</a>`,
            table('queues', HEADS, rows.map(queueRow(trends))))}
          ${next.length > 0 && section('Next', html`<a href="schedules.html">All schedules</a>`,
            table('next', [['Schedule', 'unseen'], ['Runs in', 'unseen']], next.slice(0, SOONEST).map(scheduleRow)))}
        </div>`}`
  }

  whole() {
    this.isWhole = true
    this.redraw()
  }

  drawn() { this.querySelector('rq-chart').series = this.seen.series }
}

const start = empty('No tasks yet', 'Put one in; its queue appears by itself.',
  html`<rq-command line="raftq put emails '{&quot;to&quot;: &quot;ada@example.org&quot;}'"></rq-command>`)

customElements.define('rq-overview', Overview)
