// What all screens share: look() asks the node when there is news, and view() draws what it gave. Times go on meanwhile.
// A button calls the method that it names. When the node does not answer, what was there stays, and a notice says so.
import { html, draw } from './html.js'
import { exact, clock } from './format.js'
import { head, notice } from './page.js'
import { isBrief, node, Problem } from './api.js'
import { clockRead, listed, members, seen, whoAsks } from './cluster.js'
import { breath, live } from './live.js'
import './command.js'

const NOTHING_THERE = ['task_not_found', 'not_found']

const noLeader = ({ members: all }) => notice(
  'failed', `No leader is known to ${node.id}: nothing can be claimed or changed`,
  `Tasks are safe and wait. Start ${all.filter(({ role }) => role === 'lost').map(({ id }) => id).join(' or ')
    || 'the other nodes'}. What you see is what ${node.id} has, and may be outdated.`,
)

const partly = () => html`
  <p class="note">There are ${exact(listed.total.queues)} queues, dead-letter queues included. This screen looks only at those with
    the most tasks.</p>`

const blind = (name) => notice('held', `${name} may not see tasks`,
  'Ask whoever runs the cluster for the right to read, such as read:*.')

// What the screens at the latest addresses showed last.
const shown = new Map()
const MAX_SHOWN = 20

export class Screen extends HTMLElement {
  given = new URLSearchParams(location.search)
  isForAll = false // whether it shows no tasks
  needsQueues = false // whether it has to know all queues
  isPolled = false // whether it shows what changes without an event
  tellsOfLeader = false // whether it says by itself that there is no leader

  // Until the first answer comes, it shows what was seen last at this address, or else the screen before it.
  begin(before) {
    const { href } = location
    const last = shown.get(href)
    this.remember = () => {
      shown.delete(href)
      shown.set(href, { cluster: this.cluster, seen: this.seen, seenAt: this.seenAt })
      if (shown.size > MAX_SHOWN) shown.delete(shown.keys().next().value)
    }
    this.inert = !last // nobody presses buttons of the screen before
    if (last) Object.assign(this, last, { isOld: true })
    else this.append(...before?.childNodes ?? [])
  }

  connectedCallback() {
    if (this.seen) this.redraw()
    this.addEventListener('click', ({ target }) => {
      const button = target.closest('[data-press]')
      if (button) this[button.dataset.press](button)
    })
    this.addEventListener('input', ({ target }) => {
      if (target.type === 'search') this.typed(target.value.trim().toLowerCase(), target.value.trim())
    })
    this.addEventListener('submit', (event) => event.preventDefault())
    this.refresh = live(this, (isNews) => this.show(isNews), this.every)
  }

  // Gives false if there was no answer.
  async show(isNews) {
    try {
      const [{ name }] = await Promise.all([whoAsks(), clockRead()])
      this.cluster = await members()
      if (!seen().length && !this.isForAll) {
        this.clear()
        draw(this, html`<div class="notices">${blind(name)}</div>`)
        return false
      }
      if (isNews || this.isPolled) this.seen = await this.look()
      this.isOld = false
      await breath()
      this.redraw()
      this.seenAt = Date.now()
      this.remember()
      return true
    } catch (problem) {
      if (!(problem instanceof Problem)) throw problem
      if (!isBrief(problem)) this.tell(problem)
      return false
    }
  }

  // Draws what was seen last, after a reader's choice.
  redraw() {
    const notices = [!node.hasLeader && !this.tellsOfLeader && noLeader(this.cluster), this.needsQueues && listed.isPart && partly()]
    this.draw(html`<div class="notices">${notices}</div>${this.view(this.seen)}`)
    this.drawn?.()
  }

  clear() {
    if (this.inert) this.replaceChildren()
    this.inert = false
  }

  draw(markup) {
    this.clear()
    draw(this, markup)
    if (this.isConnected) document.title = `${this.querySelector('h1').textContent.trim()} · raftq`
  }

  tell(problem) {
    if (NOTHING_THERE.includes(problem.code)) return this.draw(this.missing(problem))
    const as = this.seenAt ? ` What you see is as of ${clock(this.seenAt)}.` : ''
    const told = problem.code === 'forbidden'
      ? notice('held', 'Your token does not allow this',
        `The node says: ${problem.message}. Ask whoever runs the cluster for it.`)
      : notice('held', problem.message, `The page goes on asking.${as} The other nodes have the same page.`)
    this.clear()
    if (!this.querySelector('.notices')) draw(this, html`<div class="notices"></div>`)
    return draw(this.querySelector('.notices'), told)
  }

  missing(problem) {
    return head({ title: 'There is nothing here', says: `${problem.message}.` })
  }
}
