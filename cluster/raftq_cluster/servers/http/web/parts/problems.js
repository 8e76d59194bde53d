// What needs attention, in the words of the node.
import { html } from './html.js'
import { moment, span, tasks, waiting } from './format.js'
import { icon } from './marks.js'
import { now } from './cluster.js'
import { deadLetterQueue } from './places.js'
import { errorPage, queuePage } from './screens.js'

const MARKS = {
  no_leader: 'failed', cannot_commit: 'failed', tasks_failed: 'failed', tasks_retrying: 'failed',
  no_worker: 'gone', node_lost: 'gone', queue_paused: 'paused',
}
const goal = ({ kind, queue: name, error }) => {
  if (error && kind === 'tasks_failed') return [errorPage(deadLetterQueue(name), error), 'See why']
  if (kind === 'no_worker') return ['workers.html', 'See workers']
  if (kind === 'tasks_retrying') return [queuePage(name, 'scheduled'), 'See tasks']
  return name ? [queuePage(name, kind === 'tasks_failed' && 'failed'), 'See queue'] : ['cluster.html', 'See nodes']
}

function howMany({ kind, tasks: n, since }) {
  if (!n) return since && `, for ${span(now() - since)}`
  if (['queue_backlog', 'queue_paused'].includes(kind)) return `: ${waiting(n)}, the oldest for ${span(now() - since)}`
  return `: ${kind === 'no_worker' ? waiting(n) : tasks(n)} since ${moment(since, now(), false)}`
}

const item = (problem) => {
  const [page, word] = goal(problem)
  const mark = MARKS[problem.kind] ?? 'held'
  return html`
    <li>
      <span class="state ${mark}">${icon(mark)}</span>
      <p><b>${problem.what}</b>${howMany(problem)}</p>
      <p>${problem.why}${problem.before && `${/[.…]$/.test(problem.why) ? '' : '.'} ${problem.before}`}</p>
      ${problem.do && html`<p><b>Next:</b> ${problem.do}</p>`}
      ${!location.pathname.endsWith(page) && html`<a class="button" href="${page}">${word}</a>`}
    </li>`
}

export const problemList = (problems) =>
  problems.length > 0 && html`<ul class="problems" aria-label="Needs attention">${problems.map(item)}</ul>`
