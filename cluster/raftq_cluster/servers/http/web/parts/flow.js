// What a task waits for and what waits for it, drawn from left to right. Tasks that have ended are no longer known.
import { html } from './html.js'
import { exact } from './format.js'
import { icon } from './marks.js'
import { stateOf } from './places.js'
import { taskPage } from './screens.js'

const MAX_SHOWN = 5 // on each side
const ROW = 40 // as high as in app.css
const WIDTH = 28
const URGENT = ['failed', 'unseen', 'running', 'waiting', 'scheduled', 'blocked'] // what holds others up comes first

const standing = (now) => (task) => ({ ...task, state: task.queue ? stateOf(task, now) : 'unseen' })
const byUrgency = (a, b) => URGENT.indexOf(a.state) - URGENT.indexOf(b.state)

const item = ({ id, queue, state }) => html`
  <li>
    <span class="state ${state}">${icon(state === 'unseen' ? 'held' : state)}</span>
    <a class="id" href="${taskPage(id)}">${id}</a>
    <span class="note">${state === 'unseen' ? 'cannot be seen' : `${state} in ${queue}`}</span>
  </li>`

const side = (name, { list, more }) => html`
  <ul aria-label="${name}">${list.map(item)}${more && html`<li><span class="note">${more}</span></li>`}</ul>`

// Lines from so many rows to the one beside them; turned: from it to them.
function lines({ list, more }, turned) {
  const count = list.length + (more ? 1 : 0)
  const height = count * ROW
  const [from, to, half] = turned ? [WIDTH, 0, WIDTH / 2] : [0, WIDTH, WIDTH / 2]
  return html`
    <svg class="lines" width="${WIDTH}" height="${height}" aria-hidden="true">${Array.from({ length: count }, (_, n) => html`
      <path d="M${from} ${(n + 0.5) * ROW}C${half} ${(n + 0.5) * ROW} ${half} ${height / 2} ${to} ${height / 2}"/>`)}</svg>`
}

// awaited: the tasks in task.after, as far as they were asked for; followers: a page of those that wait for it.
export function flow({ task, state, awaited, followers }, now) {
  const first = awaited.map(standing(now)).sort(byUrgency).slice(0, MAX_SHOWN)
  const rest = (task.after?.length ?? 0) - first.length
  const before = { list: first, more: rest > 0 && `and ${exact(rest)} more` }
  const after = {
    list: followers.tasks.slice(0, MAX_SHOWN).map(standing(now)),
    more: followers.next && 'and more',
  }
  return html`
    <div class="flow">
      ${first.length > 0 && html`${side('It waits for', before)}${lines(before, false)}`}
      <p><span class="state ${state}">${icon(state)}</span><b>This task</b><span class="note">${state}</span></p>
      ${after.list.length > 0 && html`${lines(after, true)}${side('What waits for it', after)}`}
    </div>`
}
