// Failed tasks, by what went wrong. Choose errors, not rows: a press then means every task that has them.
import { html } from '../parts/html.js'
import { ago, clock, dayOf, exact, tasks } from '../parts/format.js'
import { filter, head, press, section, table } from '../parts/page.js'
import { move, remove, runAgain } from '../parts/bulk.js'
import { now } from '../parts/cluster.js'
import { failures, MAX_GROUPS, titleOf, toDelete, toRunAgain } from '../parts/errors.js'
import { errorPage, queuePage } from '../parts/screens.js'
import { Screen } from '../parts/screen.js'

const NEW_MS = 3_600_000
const MAX_ROWS = 50

const since = (at) => (dayOf(at, now()) === 'today' ? clock(at, false) : dayOf(at, now()))
const pageOf = ({ queue, origin, error }) => (queue ? errorPage(queue, error) : queuePage(origin, 'failed'))
const idOf = ({ queue, error }) => `${queue} ${error}`

const all = html`<input type="checkbox" class="all" aria-label="Choose all errors">`
const HEADS = [[all, 'tick'], ['Error'], ['First', 'n wide'], ['Last', 'n wide'], ['Tasks', 'n']]

const row = (group) => {
  const { type, says } = titleOf(group)
  const title = html`<b>${type}</b> <span class="what">${says}</span>`
  return html`
    <tr>
      <td class="tick above">${group.queue && html`
        <input type="checkbox" value="${idOf(group)}" aria-label="Choose ${type} ${says}">`}</td>
      <td class="fill">
        ${group.origin ? html`<a class="cover" href="${pageOf(group)}">${title}</a>` : title}
        <p class="note where">${group.origin}</p>
      </td>
      <td class="n wide">${group.first ? since(group.first) : '–'}</td>
      <td class="n wide">${group.last ? ago(group.last, now()) : '–'}</td>
      <td class="n"><b>${exact(group.tasks)}</b></td>
    </tr>`
}

// Tasks that will be tried again: nobody has to do anything yet, but a bad release shows here first.
const againRow = (group) => {
  const { type, says } = titleOf(group)
  return html`
    <tr>
      <td class="fill"><a class="cover" href="${queuePage(group.origin, 'scheduled')}"><b>${type}</b> <span class="what">${says}</span></a>
        <p class="note where">${group.origin}</p></td>
      <td class="n">${group.last ? ago(group.last, now()) : '–'}</td>
      <td class="n"><b>${exact(group.tasks)}</b></td>
    </tr>`
}
const again = (groups) => groups.length > 0 && section('Will be tried again', tasks(sum(groups)), html`
  ${table('groups', [['Error'], ['Last', 'n'], ['Tasks', 'n']], groups.slice(0, MAX_ROWS).map(againRow))}`)

function summary(groups, total) {
  const [worst] = groups
  const isNew = now() - worst.first < NEW_MS
  return html`<b>${titleOf(worst).type}</b> ${isNew && `is new since ${clock(worst.first, false)} and `}${
    groups.length === 1 ? 'is the only error' : `makes ${Math.floor((worst.tasks / total) * 100)} % of them`}.`
}

const sum = (groups) => groups.reduce((total, group) => total + group.tasks, 0)

class Failed extends Screen {
  part = ''
  ids = new Set()

  connectedCallback() {
    this.addEventListener('change', ({ target }) => this.choose(target))
    super.connectedCallback()
  }

  async look() {
    const [groups, retried] = await Promise.all([failures(), failures('', true)])
    return { groups, retried }
  }

  typed(part) {
    this.part = part
    this.redraw()
  }

  get chosen() { return this.seen.groups.filter((group) => this.ids.has(idOf(group))) }

  view({ groups, retried }) {
    if (!groups.length) {
      return html`
        ${head({
          title: retried.length ? `${tasks(sum(retried))} failed and will be tried again` : 'Nothing failed',
          says: 'A task that fails for good is kept here with its error.',
        })}
        ${again(retried)}`
    }
    const total = sum(groups)
    const shown = groups.filter((group) => idOf(group).toLowerCase().includes(this.part))
    const { chosen } = this
    const needs = (of) => chosen.map(of).join(' ')
    return html`
      ${head({
        title: `${groups.length === MAX_GROUPS ? 'At least ' : ''}${tasks(total)} failed, in ${
          groups.length === 1 ? 'one way' : `${exact(groups.length)} ways`}`,
        says: summary(groups, total),
      })}
      ${filter('Filter failed tasks', 'Part of an error or of a queue’s name')}
      ${table('groups', HEADS, shown.slice(0, MAX_ROWS).map(row))}
      ${shown.length > MAX_ROWS && html`<p class="note foot">${MAX_ROWS} of ${exact(shown.length)} errors</p>`}
      <div class="bulk" ${chosen.length === 0 && html`hidden`}>
        <p aria-live="polite"><b>${tasks(sum(chosen))}</b> with
          ${chosen.length === 1 ? 'this error' : `these ${chosen.length} errors`}</p>
        ${press('again', 'Run again', { key: 'r', kind: 'chief', needs: needs(toRunAgain) })}
        ${press('move', 'Move', { needs: needs(toDelete) })}
        ${press('delete', 'Delete', { kind: 'grave', needs: needs(toDelete) })}
      </div>
      ${again(retried)}`
  }

  drawn() {
    const boxes = [...this.querySelectorAll('tbody input')]
    for (const box of boxes) box.checked = this.ids.has(box.value)
    const top = this.querySelector('.all')
    if (!top) return
    const ticked = boxes.filter((box) => box.checked).length
    top.checked = ticked > 0 && ticked === boxes.length
    top.indeterminate = ticked > 0 && !top.checked
  }

  choose(target) {
    const boxes = target.matches('.all') ? [...this.querySelectorAll('tbody input')] : [target]
    for (const { value } of boxes) this.ids[target.checked ? 'add' : 'delete'](value)
    this.redraw()
  }

  async act(does) {
    await does(this.chosen)
    this.ids.clear()
    await this.refresh()
  }

  again() { return this.act(runAgain) }
  move() { return this.act(move) }
  delete() { return this.act(remove) }
}

customElements.define('rq-failed', Failed)
