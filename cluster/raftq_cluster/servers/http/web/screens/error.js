// One error: what broke, what its tasks have in common, and all of them run again with one press.
import { html } from '../parts/html.js'
import { ago, errorOf, exact, moment, span, tasks, valueLine } from '../parts/format.js'
import { head, press, section, table } from '../parts/page.js'
import { move, remove, runAgain } from '../parts/bulk.js'
import '../parts/traceback.js'
import { Problem, read, SHORT } from '../parts/api.js'
import { now } from '../parts/cluster.js'
import { isOf, titleOf, toDelete, toRunAgain } from '../parts/errors.js'
import { taskPage } from '../parts/screens.js'
import { Screen } from '../parts/screen.js'

const MAX_CHANGES = 3
const TELLING = 0.5 // more than among the others

const percent = (part) => `${Math.round(part * 100)} %`

const CHANGED = {
  configured: 'got other rules',
  paused: 'was paused',
  resumed: 'was resumed',
  connected: 'connected',
  started: 'started',
  lost: 'was lost',
}

const changeItem = (first) => ({ kind, at, name, by }) => html`
  <li>
    <p><b>${name}</b> ${CHANGED[kind]}${by && ` by ${by}`}</p>
    <p class="note">${span(first - at)} before, at ${moment(at, now())}</p>
  </li>`

function sharedItem({ kind, name, value, tasks: having, of, others, others_of: othersOf }) {
  const failed = having / of
  const other = othersOf ? others / othersOf : 0
  return html`
    <li class="${failed - other > TELLING && 'telling'}">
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
    <td><a class="cover id" href="${taskPage(task.id)}">${task.id}</a>
      <p class="under note clip"><code>${valueLine(task)}</code></p></td>
    <td class="fill clip wide"><code>${valueLine(task)}</code></td>
    <td class="n">${ago(task.modified, now())}</td>
  </tr>`

class OneError extends Screen {
  every = 10_000 // the node looks at many tasks and events for it

  async look() {
    const [queue, error] = [this.given.get('queue'), this.given.get('error')]
    const why = await read('/v1/failure', { queue, error })
    const { failure: group } = why
    if (group.error !== error) throw new Problem({ code: 'task_not_found' }) // another one has the same words in it
    const { tasks: found } = await read('/v1/tasks', { queue, id: group.examples, ...SHORT }, { isExact: true })
    const list = found.filter(isOf(group)) // one may run again meanwhile
    // What all have says nothing as long as no other task was done.
    const shared = why.shared.filter(({ kind, others_of: of }) => of > 0 || !['value', 'group'].includes(kind))
    return { group, why: { ...why, shared }, list: list.sort((a, b) => b.modified - a.modified) }
  }

  missing() {
    return head({
      title: 'No task has this error any more',
      says: 'They were run again, moved or deleted.',
      presses: html`<a class="button" href="failed.html">Failed tasks</a>`,
    })
  }

  view({ group, why, list }) {
    const { type, says } = titleOf(group)
    return html`
      ${head({
        trail: html`<a href="failed.html">Failed</a>`,
        title: type,
        says: html`<b>${tasks(group.tasks)}${group.first && ` since ${moment(group.first, now())}`}</b>${
          group.last && `, the last ${ago(group.last, now())}`}${says && says !== '…' && `: ${says}`}`,
        presses: [
          press('again', `Run ${exact(group.tasks)} again`, { key: 'r', kind: 'chief', needs: toRunAgain(group) }),
          press('move', 'Move', { needs: toDelete(group) }),
          press('delete', 'Delete', { kind: 'grave', needs: toDelete(group) }),
        ],
      })}
      <div class="two">
        <div>
          <rq-traceback></rq-traceback>
          ${section('Tasks', 'newest first', html`
            ${table('tasks', [['Task', 'unseen'], ['Value', 'unseen'], ['Failed', 'unseen']], list.map(row))}
            <p class="note foot">${list.length} of ${exact(group.tasks)}. Open one to see what happened to it, or to change its
              value and run it again.</p>`)}
        </div>
        <aside aria-labelledby="shared">
          ${why.before.length > 0 && html`
            <h2>Just before the first one</h2>
            <ul class="shared">${why.before.slice(0, MAX_CHANGES).map(changeItem(group.first))}</ul>`}
          <h2 id="shared">What they share</h2>
          ${why.shared.length > 0
            ? html`<ul class="shared">${why.shared.map(sharedItem)}</ul>`
            : html`<p class="note">${why.others > 0
              ? `No difference from the other tasks in ${group.origin} was found.`
              : `There are no other tasks in ${group.origin} to compare with.`}</p>`}
          <p class="note">${why.others > 0
            ? `Compared: ${why.sampled} of these with ${tasks(why.others)} in ${group.origin}.`
            : `Looked at: ${why.sampled} of these.`}</p>
        </aside>
      </div>`
  }

  drawn() {
    const traceback = this.querySelector('rq-traceback')
    const [newest] = this.seen.list ?? []
    if (traceback && newest) traceback.text = errorOf(newest.err).traceback || newest.err
  }

  async act(does) {
    await does([this.seen.group])
    await this.refresh()
  }

  again() { return this.act(runAgain) }
  move() { return this.act(move) }
  delete() { return this.act(remove) }
}

customElements.define('rq-error', OneError)
