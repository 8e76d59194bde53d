// The "Needs attention" list, from GET /v1/problems.
import { html } from './html.js'
import { formatDuration, formatTime, tasks, waiting } from './format.js'
import { icon } from './icons.js'
import { now } from './cluster.js'
import { appOf, deadLetterQueue } from './model.js'
import { errorPage, queuePage, schedulesPage } from './navigation/routes.js'

const ICONS = {
  no_leader: 'failed', cannot_commit: 'failed', tasks_failed: 'failed', tasks_retrying: 'failed',
  workers_stalled: 'failed', no_worker: 'gone', node_lost: 'gone', queue_paused: 'paused', budget_overdrawn: 'paused',
}
const target = ({ kind, queue: name, error }) => {
  if (error && kind === 'tasks_failed') return [errorPage(deadLetterQueue(name), error), 'View error']
  if (kind === 'workers_stalled') return [queuePage(name, 'running'), 'View tasks']
  if (kind === 'schedule_overdue') return [schedulesPage({ path: appOf(name) }), 'View schedules']
  if (kind === 'schedule_skipping') return [schedulesPage({ path: name }), 'View schedules']
  if (['topic_blocked', 'subscription_unused'].includes(kind)) return ['topics.html', 'View topics']
  if (['no_worker', 'rollback_blocked'].includes(kind)) return ['workers.html', 'View workers']
  if (['tasks_retrying', 'code_mismatch'].includes(kind)) return [queuePage(name, 'retrying'), 'View tasks']
  if (kind === 'budget_overdrawn') return [queuePage(name), 'View details']
  if (kind === 'workflows_blocked') return [queuePage(name, 'suspended'), 'View tasks']
  return name ? [queuePage(name, kind === 'tasks_failed' && 'failed'), 'View queue'] : ['cluster.html', 'View nodes']
}

function extent({ kind, tasks: n, since }) {
  if (!since) return n > 0 && `: ${tasks(n)}`
  if (!n || ['schedule_overdue', 'tasks_expiring'].includes(kind)) {
    return `, for ${formatDuration(now() - since)}`
  }
  if (['queue_backlog', 'queue_paused'].includes(kind)) {
    return `: ${waiting(n)}, latency ${formatDuration(now() - since)}`
  }
  return `: ${['no_worker', 'workers_stalled', 'no_progress'].includes(kind) ? waiting(n) : tasks(n)} since ${
    formatTime(since, now(), false)}`
}

// A command that selects tasks by their error would repeat the error. The dashboard has buttons for the same actions.
const nextStep = (problem) => problem.do.replace(/; then: raftq (requeue|fork) .*--error .*/, '; then $1 the tasks')

const item = (problem) => {
  const [page, label] = target(problem)
  const mark = ICONS[problem.kind] ?? (problem.severity === 'critical' ? 'failed' : 'warning')
  return html`
    <li>
      <span class="state ${mark}">${icon(mark)}</span>
      <p><b>${problem.what}</b>${extent(problem)}</p>
      <p>${problem.why}${problem.releases && `${/[.…]$/.test(problem.why) ? '' : '.'} ${problem.releases}`}</p>
      ${problem.do && html`<p><b>Next step:</b> ${nextStep(problem)}</p>`}
      ${!location.pathname.endsWith(page) && html`<a class="button" href="${page}">${label}</a>`}
    </li>`
}

export const problemList = (problems) =>
  problems.length > 0 && html`<ul class="problems" aria-label="Needs attention">${problems.map(item)}</ul>`
