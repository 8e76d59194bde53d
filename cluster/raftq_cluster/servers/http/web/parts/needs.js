// What needs attention, in the words of the node.
import { html } from './html.js'
import { moment, span, tasks, waiting } from './format.js'
import { icon } from './marks.js'
import { now } from './cluster.js'
import { deadLetterQueue } from './places.js'
import { errorPage, queuePage } from './screens.js'

const MARKS = {
  leader: 'failed', writes: 'failed', unserved: 'gone', failed: 'failed', retried: 'failed', lost: 'gone', paused: 'paused',
}
const goal = ({ kind, queue: name, error }) => {
  if (error && kind === 'failed') return [errorPage(deadLetterQueue(name), error), 'See why']
  if (kind === 'unserved') return ['workers.html', 'See workers']
  if (kind === 'retried') return [queuePage(name, 'scheduled'), 'See tasks']
  return name ? [queuePage(name, kind === 'failed' && kind), 'See queue'] : ['cluster.html', 'See nodes']
}

function howMany({ kind, tasks: n, since }) {
  if (!n) return since && `, for ${span(now() - since)}`
  if (['late', 'paused'].includes(kind)) return `: ${waiting(n)}, the oldest for ${span(now() - since)}`
  return `: ${kind === 'unserved' ? waiting(n) : tasks(n)} since ${moment(since, now(), false)}`
}

const item = (need) => {
  const [page, word] = goal(need)
  const mark = MARKS[need.kind] ?? 'held'
  return html`
    <li>
      <span class="state ${mark}">${icon(mark)}</span>
      <p><b>${need.what}</b>${howMany(need)}</p>
      <p>${need.why}${need.before && `${/[.…]$/.test(need.why) ? '' : '.'} ${need.before}`}</p>
      ${need.do && html`<p><b>Next:</b> ${need.do}</p>`}
      ${!location.pathname.endsWith(page) && html`<a class="button" href="${page}">${word}</a>`}
    </li>`
}

export const needList = (needs) =>
  needs.length > 0 && html`<ul class="needs" aria-label="What needs you">${needs.map(item)}</ul>`
