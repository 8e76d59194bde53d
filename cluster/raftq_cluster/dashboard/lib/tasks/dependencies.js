// A task's dependencies and dependents, from left to right. Tasks that have ended are no longer known.
import { html } from '../html.js'
import { exact } from '../format.js'
import { icon } from '../icons.js'
import { taskPage } from '../navigation/routes.js'

const MAX_SHOWN = 5 // on each side
const ROW = 40 // must match app.css
const WIDTH = 28
// Blockers first.
const STATE_ORDER = ['failed', 'inaccessible', 'running', 'waiting', 'retrying', 'suspended', 'scheduled', 'blocked']

const withState = (task) => ({ state: 'inaccessible', ...task })
const byState = (a, b) => STATE_ORDER.indexOf(a.state) - STATE_ORDER.indexOf(b.state)

const item = ({ id, queue, state }) => html`
  <li>
    <span class="state ${state}">${icon(state === 'inaccessible' ? 'warning' : state)}</span>
    <a class="id" href="${taskPage(id)}">${id}</a>
    <span class="note">${state === 'inaccessible' ? 'not accessible' : `${state} in ${queue}`}</span>
  </li>`

const side = (name, { list, more }) => html`
  <ul aria-label="${name}">${list.map(item)}${more && html`<li><span class="note">${more}</span></li>`}</ul>`

// Connectors from these rows to the task, or in the opposite direction if mirrored.
function lines({ list, more }, mirrored) {
  const count = list.length + (more ? 1 : 0)
  const height = count * ROW
  const [from, to, half] = mirrored ? [WIDTH, 0, WIDTH / 2] : [0, WIDTH, WIDTH / 2]
  return html`
    <svg class="lines" width="${WIDTH}" height="${height}"
      aria-hidden="true">${Array.from({ length: count }, (_, n) => html`
        <path d="M${from} ${(n + 0.5) * ROW}C${half} ${(n + 0.5) * ROW} ${
          half} ${height / 2} ${to} ${height / 2}"/>`)}</svg>`
}

// dependencies: the fetched tasks of task.after; dependents: one page of the tasks that wait for it.
export function dependencyGraph({ task, state, dependencies, dependents }) {
  const first = dependencies.map(withState).sort(byState).slice(0, MAX_SHOWN)
  const rest = (task.after?.length ?? 0) - first.length
  const before = { list: first, more: rest > 0 && `and ${exact(rest)} more` }
  const after = {
    list: dependents.tasks.slice(0, MAX_SHOWN).map(withState),
    more: dependents.next && 'and more',
  }
  return html`
    <div class="dependencies">
      ${first.length > 0 && html`${side('Dependencies', before)}${lines(before, false)}`}
      <p><span class="state ${state}">${icon(state)}</span><b>This task</b><span class="note">${state}</span></p>
      ${after.list.length > 0 && html`${lines(after, true)}${side('Dependents', after)}`}
    </div>`
}
