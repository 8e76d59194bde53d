// Dead-lettered and retrying tasks, grouped by error. An action applies to all tasks with the selected errors.
import { html } from '../lib/html.js'
import { ago, clock, exact, tasks } from '../lib/format.js'
import { button, groupFilter, inGroup, pageHeader, section, table } from '../lib/components.js'
import { moveTasks, removeTasks, requeueRetrying, requeueTasks } from '../lib/actions/bulk.js'
import { now } from '../lib/cluster.js'
import { deletePermissions, failures, MAX_GROUPS, requeuePermissions, titleOf } from '../lib/failures.js'
import { exactFirst } from '../lib/matching.js'
import { errorPage, failedPage, queuePage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'
import { isTopic } from '../lib/topics.js'

const NEW_MS = 3_600_000
const MAX_ROWS = 50

// Several queues can share a dead-letter queue, and each has its own rows.
const pageOf = ({ origin, error, group }) => errorPage(origin, error, group)
const idOf = ({ queue, origin, error }) => `${queue} ${origin} ${error}`

const all = html`<input type="checkbox" class="all" aria-label="Select all errors">`
const COLUMNS = [[all, 'tick'], ['Error'], ['First seen', 'n wide'], ['Last seen', 'n wide'], ['Tasks', 'n']]

const where = ({ origin, error, example, tasks: count }) => html`
  <p class="note where">${origin}${count > 1 && example && example !== error && ` · for example: ${example}`}</p>`

const row = (group) => {
  const { type, message } = titleOf(group)
  return html`
    <tr>
      <td class="tick above">
        <input type="checkbox" value="${idOf(group)}" aria-label="Select ${type} ${message}"></td>
      <td class="fill">
        <a class="row-link" href="${pageOf(group)}"><b>${type}</b> <span class="what">${message}</span></a>
        ${where(group)}
      </td>
      <td class="n wide">${group.first ? ago(group.first, now()) : '–'}</td>
      <td class="n wide">${group.last ? ago(group.last, now()) : '–'}</td>
      <td class="n"><b>${exact(group.tasks)}</b></td>
    </tr>`
}

// Retrying tasks, and workflows with a failing step, need no action yet, but a bad release shows up here first.
const retryingRow = (group) => {
  const { type, message } = titleOf(group)
  return html`
    <tr>
      <td class="fill"><a class="row-link" href="${queuePage(group.origin, 'retrying', group.group)}">
        <b>${type}</b> <span class="what">${message}</span></a>
        ${where(group)}</td>
      <td class="n wide">${group.last ? ago(group.last, now()) : '–'}</td>
      <td class="n"><b>${exact(group.tasks)}</b></td>
      <td class="n above">${button('requeueRetrying', 'Requeue',
        { requires: `change:${group.origin}`, value: idOf(group) })}</td>
    </tr>`
}
const retryingSection = (groups) => groups.length > 0 && section('Retrying', tasks(sum(groups)), html`
  ${table('groups', [['Error'], ['Last seen', 'n wide'], ['Tasks', 'n'], ['Actions', 'sr-only']],
    groups.slice(0, MAX_ROWS).map(retryingRow))}`)

function summary(groups, group) {
  if (!groups.length) {
    return `No tasks are dead-lettered${inGroup(group)}. Those that fail permanently are listed here by error.`
  }
  const [{ first }] = groups
  const [errors, worst] = groups.length === 1
    ? ['1 error', 'It']
    : [`${exact(groups.length)} distinct errors`, 'The most frequent']
  return html`<b>${groups.length === MAX_GROUPS && 'At least '}${
    tasks(sum(groups))} dead-lettered${inGroup(group)}</b>, ${errors}.
    ${now() - first < NEW_MS && `${worst} is new since ${clock(first, false)}.`}`
}

const sum = (groups) => groups.reduce((total, group) => total + group.tasks, 0)

class Failed extends Page {
  query = ''
  ids = new Set()
  actions = {
    requeue: () => requeueTasks(this.selected),
    move: () => moveTasks(this.selected),
    delete: () => removeTasks(this.selected),
    requeueRetrying: (id) => requeueRetrying(this.data.retried.find((group) => idOf(group) === id)),
  }

  connectedCallback() {
    this.addEventListener('change', ({ target }) => target.type === 'checkbox' && this.select(target))
    super.connectedCallback()
  }

  async load() {
    const [groups, retried] = await Promise.all([failures('', false, this.group), failures('', true, this.group)])
    // A message that waits for a subscriber has not failed.
    return { groups, retried: retried.filter(({ queue }) => !isTopic(queue)) }
  }

  urlOfGroup(group) { return failedPage({ group }) }

  onSearch(query) {
    this.query = query
    this.rerender()
  }

  get matching() {
    const found = this.data.groups.filter((group) => idOf(group).toLowerCase().includes(this.query))
    return exactFirst(found, this.query, ({ origin, error }) => [origin ?? '', error])
  }

  get selected() { return this.matching.slice(0, MAX_ROWS).filter((group) => this.ids.has(idOf(group))) }

  view({ groups, retried }) {
    const header = pageHeader({ title: 'Failed tasks', message: summary(groups, this.group) })
    if (!groups.length) {
      return html`${header}${(this.group || retried.length > 0) && groupFilter(this.group)}${retryingSection(retried)}`
    }
    const { matching: shown, selected } = this
    const requires = (of) => selected.map(of).join(' ')
    return html`
      ${header}
      ${groupFilter(this.group, 'Error or queue')}
      ${table('groups', COLUMNS, shown.slice(0, MAX_ROWS).map(row))}
      ${shown.length > MAX_ROWS && html`<p class="note foot">${MAX_ROWS} of ${exact(shown.length)} errors</p>`}
      <div class="bulk" ${selected.length === 0 && html`hidden`}>
        <p aria-live="polite"><b>${tasks(sum(selected))}</b> with
          ${selected.length === 1 ? 'this error' : `these ${selected.length} errors`}</p>
        ${button('requeue', 'Requeue', { key: 'r', kind: 'primary', requires: requires(requeuePermissions) })}
        ${button('move', 'Move', { requires: requires(deletePermissions) })}
        ${button('delete', 'Delete', { kind: 'danger', requires: requires(deletePermissions) })}
      </div>
      ${retryingSection(retried)}`
  }

  afterRender() {
    this.ids = new Set(this.selected.map(idOf)) // an error that has left the page is no longer selected
    const boxes = [...this.querySelectorAll('tbody input')]
    for (const box of boxes) box.checked = this.ids.has(box.value)
    const top = this.querySelector('.all')
    if (!top) return
    const checked = boxes.filter((box) => box.checked).length
    top.checked = checked > 0 && checked === boxes.length
    top.indeterminate = checked > 0 && !top.checked
  }

  select(target) {
    const boxes = target.matches('.all') ? [...this.querySelectorAll('tbody input')] : [target]
    for (const { value } of boxes) this.ids[target.checked ? 'add' : 'delete'](value)
    this.rerender()
  }
}

customElements.define('rq-failed', Failed)
