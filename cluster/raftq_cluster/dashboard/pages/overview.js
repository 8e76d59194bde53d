// Overview: problems, throughput and the largest backlogs.
import { html } from '../lib/html.js'
import { count, exact, formatDuration, rate, tasks, waiting } from '../lib/format.js'
import { queue, state } from '../lib/icons.js'
import { button, empty, pageHeader, section, stat, table } from '../lib/components.js'
import { sparkline } from '../lib/charts/sparklines.js'
import '../lib/charts/chart.js'
import { get, node } from '../lib/api.js'
import { series as seriesOf } from '../lib/charts/series.js'
import {
  cached, canReadAll, completeRows, faultTolerance, members, now, queueList, queues, readable,
} from '../lib/cluster.js'
import { problemList } from '../lib/problems.js'
import { isSchedules } from '../lib/model.js'
import { nameOf, nextRun, withHolds } from '../lib/schedules.js'
import { queuePage, schedulePage, workflowsPage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'

const PROBLEMS_SHOWN = 4
const MANY = 20 // the node's limit per kind of problem
const BUSIEST = 7
const SOONEST = 5
const TRENDS_MS = 15_000 // a step of the series

const queueRow = (trends) => (each, n) => html`
  <tr>
    <td class="fill"><a class="row-link" href="${queuePage(each.name)}">${queue(each.name)}</a></td>
    <td class="n">${count(each.waiting)}</td>
    <td class="n wide">${each.paused ? state('paused') : each.claimable ? formatDuration(now() - each.since) : '–'}</td>
    <td class="wide">${trends[n] && sparkline(trends[n].done)}</td>
    <td class="n ${!each.failed && 'none'}">${count(each.failed)}</td>
  </tr>`

const scheduleRow = (each) => html`
  <tr><td class="fill clip"><a class="row-link"
    href="${schedulePage(each)}">${nameOf(each)}</a></td><td class="n">${nextRun(each)}</td></tr>`

const COLUMNS = [
  ['Queue'], ['Waiting', 'n'], ['Latency', 'n wide'], ['Throughput (1 h)', 'wide'], ['Dead-lettered', 'n'],
]

// Only recent errors count as problems. Older ones are mentioned if there is nothing else.
function headline(problems, failed, isCritical) {
  if (isCritical) return `Critical: ${headline(problems, failed).toLowerCase()}`
  if (!problems && failed) return `${tasks(failed)} dead-lettered, no other problems`
  if (!problems) return 'No problems'
  return problems === 1 ? '1 problem needs attention' : `${problems < MANY ? problems : 'Many'} problems need attention`
}

// Names the queue of the oldest task, because the tasks of the other queues may be much younger.
function backlog({ claimable, claimable_since: since }, ready, list) {
  const oldest = list.find((each) => each.claimable && each.since === since)
  const heldBack = claimable < ready && `, not counting ${exact(ready - claimable)} held back`
  return html`${waiting(claimable)}${heldBack}. The oldest${
    oldest && html`, in <a href="${queuePage(oldest.name)}">${oldest.name}</a>,`} has waited <b>${
    formatDuration(now() - since)}</b>.`
}

// The node does not list schedules by time, so the next runs are known only if all fit on one page.
async function nextRuns() {
  const { schedules, next } = await get('/v1/schedules').catch(() => ({ schedules: [] }))
  return next ? [] : withHolds(schedules.filter(({ paused }) => !paused).sort((a, b) => a.due - b.due))
}

class Overview extends Page {
  // Cached, so that the rows do not keep reordering.
  trends = cached(() => {
    this.busiest = this.list.filter(({ name }) => !isSchedules(name))
      .sort((a, b) => b.waiting - a.waiting).slice(0, BUSIEST)
    return Promise.all(this.busiest.map(({ name }) => seriesOf(name)))
  }, TRENDS_MS)

  async load() {
    const [cluster, list, { problems }, series] = await Promise.all([
      members(), queues(), get('/v1/problems'), seriesOf(),
    ])
    this.list = list
    const trends = await this.trends()
    const rows = await completeRows(this.busiest.map((each) => list.find(({ name }) => name === each.name) ?? each))
    const next = node.hasLeader && list.some(({ name }) => isSchedules(name)) ? await nextRuns() : []
    return { cluster, list, total: queueList.total, problems, series, rows, trends, next }
  }

  view({ cluster, list, total, problems, series, rows, trends, next }) {
    const { failed, claimable, claimable_since: since } = total
    const ready = total.ready + total.paused
    const urgent = problems.filter(({ severity }) => severity !== 'note')
    const isCritical = problems.some(({ severity }) => severity === 'critical')
    return html`
      ${pageHeader({
        title: 'Overview',
        message: html`<b>${headline(urgent.length, failed, isCritical)}.</b> ${claimable
          ? backlog(total, ready, list)
          : !isCritical && (ready ? 'The waiting tasks are held back, and need no more workers.' : 'No backlog.')} ${
            faultTolerance(cluster, problems)}
          ${!canReadAll() && `Your token can read ${readable().join(', ')}.`}`,
      })}
      ${problemList(problems.slice(0, this.isExpanded ? undefined : PROBLEMS_SHOWN))}
      ${problems.length > PROBLEMS_SHOWN && !this.isExpanded && html`<p class="rest">
        ${button('showAll', `Show ${problems.length - PROBLEMS_SHOWN} more`, { kind: 'bare' })}</p>`}
      <dl class="stats">
        ${stat('Throughput', html`${rate(series.rate)}<small> tasks/s</small>`)}
        ${stat('Running', count(total.claimed))}
        ${stat('Waiting', count(ready))}
        ${total.suspended > 0 && stat('Suspended', html`<a href="${workflowsPage({ state: 'suspended' })}">${
          count(total.suspended)}</a><small> ${total.suspended === 1 ? 'workflow' : 'workflows'}</small>`)}
        ${stat('Latency', claimable ? formatDuration(now() - since) : '–')}
        ${stat('Dead-lettered', count(failed))}
      </dl>
      <rq-chart class="section"></rq-chart>
      ${rows.length + next.length === 0 ? !series.inserted.some(Boolean) && gettingStarted : html`
        <div class="two">
          ${section('Largest backlogs', html`<a href="queues.html">All queues</a>`,
            table('queues', COLUMNS, rows.map(queueRow(trends))))}
          ${next.length > 0 && section('Upcoming runs', html`<a href="schedules.html">All schedules</a>`,
            table('next', [['Schedule', 'sr-only'], ['Runs in', 'sr-only']], next.slice(0, SOONEST).map(scheduleRow)))}
        </div>`}`
  }

  showAll() {
    this.isExpanded = true
    this.rerender()
  }

  afterRender() { this.querySelector('rq-chart').series = this.data.series }
}

const gettingStarted = empty('No tasks yet', 'Insert a task. Its queue is created automatically.',
  html`<rq-command line="raftq task put emails '{&quot;to&quot;: &quot;ada@example.org&quot;}'"></rq-command>`)

customElements.define('rq-overview', Overview)
