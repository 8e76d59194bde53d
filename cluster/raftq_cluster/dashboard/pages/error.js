// One failure group: its traceback, the common attributes of its tasks, and bulk actions.
import { html } from '../lib/html.js'
import { ago, exact, formatTime, parseError, tasks, valuePreview } from '../lib/format.js'
import { button, inGroup, pageHeader, section, table } from '../lib/components.js'
import { moveTasks, removeTasks, requeueTasks } from '../lib/actions/bulk.js'
import '../lib/tasks/traceback.js'
import { ApiError, read, SHORT_VALUES } from '../lib/api.js'
import { now } from '../lib/cluster.js'
import { deletePermissions, requeuePermissions, titleOf } from '../lib/failures.js'
import { failedPage, taskPage } from '../lib/navigation/routes.js'
import { attemptsOfTask, lastLogged, logsSection } from '../lib/tasks/logs.js'
import { Page } from '../lib/page.js'

const SIGNIFICANT = 0.5 // the difference from other tasks that is highlighted

const percent = (part) => `${Math.round(part * 100)} %`

function sharedItem({ kind, name, value, tasks: having, of, others, others_of: othersOf }) {
  const failed = having / of
  const other = othersOf ? others / othersOf : 0
  return html`
    <li class="${failed - other > SIGNIFICANT && 'significant'}">
      <p>${name || kind} <b>${value}</b></p>
      <p class="note">${percent(failed)} of these${othersOf > 0 && `, ${percent(other)} of the others`}</p>
      <svg width="100%" height="10" aria-hidden="true">
        <rect class="base" width="100%" height="4"/>
        <rect class="bad" width="${failed * 100}%" height="4"/>
        <rect class="good" y="6" width="${other * 100}%" height="4"/>
      </svg>
    </li>`
}

const row = (task) => html`
  <tr>
    <td><a class="row-link id" href="${taskPage(task.id)}">${task.key || task.id}</a>
      <p class="under note clip"><code>${valuePreview(task)}</code></p></td>
    <td class="fill clip wide"><code>${valuePreview(task)}</code></td>
    <td class="n">${ago(task.modified, now())}</td>
  </tr>`

class ErrorPage extends Page {
  intervalMs = 10_000 // the request scans many tasks and events
  actions = {
    requeue: () => requeueTasks(this.selected),
    move: () => moveTasks(this.selected),
    delete: () => removeTasks(this.selected),
  }

  get selected() { return [{ ...this.data.group, group: this.group }] }

  async load() {
    const [queue, error] = [this.params.get('queue'), this.params.get('error')]
    const why = await read('/v1/failure', { queue, error, group: this.group })
    const { failure: group } = why
    // A different error matched as a substring.
    if (group.error !== error) throw new ApiError({ code: 'task_not_found' })
    const { tasks: found } = await read('/v1/tasks',
      { queue: group.queue, id: group.examples, ...SHORT_VALUES }, { isExact: true })
    const list = found.filter((task) => task.queue === group.queue) // one may have been requeued meanwhile
    const [newest] = list.sort((a, b) => b.modified - a.modified)
    return { group, why, list, attempts: newest?.kind && await attemptsOfTask(newest) }
  }

  notFound() {
    return pageHeader({
      title: 'No tasks with this error',
      message: 'They were requeued, moved or deleted.',
      actions: html`<a class="button" href="${failedPage({ group: this.group })}">Failed tasks</a>`,
    })
  }

  view({ group, why, list, attempts }) {
    const { type, message } = titleOf(group)
    return html`
      ${pageHeader({
        breadcrumb: html`<a href="${failedPage({ group: this.group })}">Failed</a>`,
        title: type,
        message: html`<b>${tasks(group.tasks)}${inGroup(this.group)}${
          group.first && ` since ${formatTime(group.first, now())}`}</b>${
          group.last && `, most recently ${ago(group.last, now())}`}${message && message !== '…' && `: ${message}`}`,
        actions: [
          button('requeue', `Requeue ${exact(group.tasks)}`, {
            key: 'r', kind: 'primary', requires: requeuePermissions(group),
          }),
          button('move', 'Move', { requires: deletePermissions(group) }),
          button('delete', 'Delete', { kind: 'danger', requires: deletePermissions(group) }),
        ],
      })}
      <div class="two">
        <div>
          <div>${list[0]?.err && html`<rq-traceback></rq-traceback>`}</div>
          ${logsSection(attempts && lastLogged(attempts), list[0]?.kind,
            list[0]?.kind === 'workflow' && list[0], 'of the newest task')}
          ${section('Tasks', 'newest first', html`
            ${table('tasks', [['Task', 'sr-only'], ['Value', 'sr-only'], ['Failed', 'sr-only']], list.map(row))}
            <p class="note foot">${list.length} of ${exact(group.tasks)}. Open a task to see its history, or to
              edit and retry it.</p>`)}
        </div>
        <aside aria-labelledby="shared">
          <h2 id="shared">Common attributes</h2>
          ${why.shared.length > 0
            ? html`<ul class="shared">${why.shared.map(sharedItem)}</ul>`
            : html`<p class="note">${why.others > 0
              ? `No difference from the other tasks in ${group.origin} was found.`
              : 'None found.'}</p>`}
          <p class="note">${why.others > 0
            ? `Compared ${why.sampled} of these with ${tasks(why.others)} in ${group.origin}.`
            : `Sampled ${why.sampled} of these. The job history has no successful task to compare with.`}</p>
        </aside>
      </div>`
  }

  afterRender() {
    const traceback = this.querySelector('rq-traceback')
    const [newest] = this.data.list ?? []
    if (traceback && newest) traceback.text = parseError(newest.err).traceback || newest.err
  }
}

customElements.define('rq-error', ErrorPage)
