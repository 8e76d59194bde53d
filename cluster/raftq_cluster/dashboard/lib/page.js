// The base class of pages: load() fetches data when it may be stale, and view() renders it. A button names one of the
// page's `actions`, or else a method. If loading fails, the last data stays, with a notice in place of its summary.
// Data that is not live shows its age.
import { html, render } from './html.js'
import { exact, formatTime, sentence } from './format.js'
import { empty, notice, pageHeader } from './components.js'
import { ApiError, fallback, node, unreachable } from './api.js'
import { currentToken, members, queueList, readable, syncClock } from './cluster.js'
import { perform } from './actions/perform.js'
import { INTERVAL_MS, poll, yieldToBrowser } from './poll.js'
import { isSilent } from './watchdog.js'
import './command.js'

const REPEAT_MS = 500 // within this time, a second press of an action's button or key is a slip
const LATE_MS = 3000 // if a refresh is this late, the page shows its age
const NOT_FOUND = ['task_not_found', 'schedule_not_found', 'not_found']
const DENIALS = {
  forbidden: ['Permission denied', 'Ask your administrator for access.'],
  unauthenticated: ['Token rejected', 'Sign out, and sign in again.'],
}

// The lost voters that would restore the quorum.
function nodesToStart(all) {
  const voters = all.filter(({ is_voter: isVoter }) => isVoter)
  const lost = voters.filter(({ role }) => role === 'lost').map(({ id }) => id)
  const needed = Math.floor(voters.length / 2) + 1 - (voters.length - lost.length)
  return needed > 1 ? `${needed} of ${lost.join(', ')}` : lost.join(' or ') || 'the other nodes'
}

function outageNotice({ backend, members: all }) {
  const [cause, advice] = backend === 'postgres'
    ? ['cannot use its database', 'Check PostgreSQL.']
    : ['has no leader', `No tasks are lost. Start ${nodesToStart(all)}.`]
  return notice('failed', `${node.id} ${cause}: claims and writes are unavailable`,
    `${advice} The data shown is from ${node.id} and may be stale.`)
}

const truncationNote = () => html`
  <p class="note">There are ${exact(queueList.total.queues)} queues, including dead-letter queues. This page covers
    only those with the most tasks.</p>`

const noAccess = (name) => notice('warning', `${name} has no permission to view tasks`,
  'Ask your administrator for the read permission on your queues, such as read:/shop/*.')

const ageNote = (at) => html`
  <p class="age note">As of ${formatTime(at, Date.now())}
    <button class="bare" type="button" data-action="reload">Refresh</button></p>`

// The last data of recently visited URLs.
const cache = new Map()
const MAX_CACHED = 20

const keyOf = (button) => `${button.dataset.action} ${button.value}`

export class Page extends HTMLElement {
  actions = {} // by name, functions that get their button's value, and return an action for perform.js
  pending = new Set() // the keys of the buttons whose actions are in progress
  isDue = true // whether a snapshot must be loaded
  gap = '' // why the data may be incomplete
  isLate = false // whether a refresh is overdue
  isSilent = false // whether it has reported that the node does not respond
  params = new URLSearchParams(location.search)
  group = this.params.get('group') || undefined
  isPublic = false // whether it works without the read permission
  needsQueues = false // whether it requires the complete queue list
  isPolled = false // whether its data changes without an event
  isSnapshot = false // whether load() is so costly that only reload() repeats it
  intervalMs = INTERVAL_MS
  reportsLeader = false // whether it reports a missing leader itself

  // For a page whose menu item depends on its data.
  selectMenu(name) {
    if (this.menu === name) return
    this.menu = name
    document.querySelector('rq-sidebar').show()
  }

  // Until the first response, shows the cached data for this URL, or else the previous page.
  prefill(before) {
    const { href } = location
    const last = cache.get(href)
    this.saveToCache = () => {
      cache.delete(href)
      cache.set(href, { cluster: this.cluster, data: this.data, gap: this.gap, loadedAt: this.loadedAt })
      if (cache.size > MAX_CACHED) cache.delete(cache.keys().next().value)
    }
    this.inert = !last // disables the previous page's buttons
    if (last) Object.assign(this, last, { isCached: true })
    else this.append(...before?.childNodes ?? [])
  }

  connectedCallback() {
    if (this.data) this.rerender()
    if (isSilent()) this.checkAge()
    this.addEventListener('click', ({ target }) => {
      const button = target.closest('[data-action]')
      if (!button) return
      if (button.dataset.action in this.actions) this.act(button)
      else this[button.dataset.action](button)
    })
    this.addEventListener('input', ({ target }) => {
      if (target.type === 'search') this.onSearch(target.value.trim().toLowerCase(), target.value.trim())
    })
    this.addEventListener('submit', (event) => {
      event.preventDefault()
      const group = event.target.group?.value.trim() || undefined
      if (event.target.matches('.group-filter') && group !== this.group) location.href = this.urlOfGroup(group)
    })
    this.refresh = poll(this, (needsFetch) => this.show(needsFetch), this.intervalMs)
  }

  async act(button) {
    const [key, { value }] = [keyOf(button), button]
    if (this.pending.has(key)) return
    this.pending.add(key)
    this.markPending()
    const slip = new Promise((resolve) => { setTimeout(resolve, REPEAT_MS) })
    try {
      await perform(() => this.actions[button.dataset.action](value))
      await Promise.all([slip, this.isConnected && this.reload()])
    } finally {
      this.pending.delete(key)
      this.markPending()
    }
  }

  // Like refresh(), but it also repeats a snapshot.
  reload() {
    this.isDue = true
    return this.refresh()
  }

  // Called by the watchdog, because show() may be waiting for a response.
  checkAge() {
    const isLate = Date.now() - this.loadedAt > this.intervalMs + LATE_MS
    if (this.isSilent !== isSilent()) {
      this.isSilent = isSilent()
      if (this.isSilent) this.showError(unreachable())
      else this.resume()
    } else if (isLate && !this.isLate && !this.error) {
      this.isLate = true
      this.rerender()
    }
  }

  // The node responds again. The summary says that the state is unknown until the page has loaded.
  resume() {
    if (this.error?.code === 'unreachable') this.firstElementChild.replaceChildren()
    this.refresh()
  }

  markPending() {
    for (const button of this.querySelectorAll('[data-action]')) {
      button.ariaDisabled = this.pending.has(keyOf(button)) || null
    }
  }

  // Returns false if loading failed.
  async show(needsFetch) {
    if (this.error?.code === 'invalid' && !needsFetch) return true
    try {
      const [{ name }] = await Promise.all([currentToken(), syncClock()])
      this.cluster = await members()
      if (!readable().length && !this.isPublic) {
        this.clear()
        render(this, html`<div class="notices">${noAccess(name)}</div>`)
        return false
      }
      const fetches = this.isSnapshot ? this.isDue : needsFetch || this.isPolled || this.gap
      if (fetches) {
        const since = Date.now() - INTERVAL_MS // load() may use a cached response
        this.data = await this.load()
        this.gap = fallback.at > since ? fallback.reason : ''
      }
      if (fetches || !this.isSnapshot) this.loadedAt = Date.now()
      this.isDue &&= !fetches
      Object.assign(this, { isCached: false, isLate: false, error: null })
      await yieldToBrowser()
      this.rerender()
      this.saveToCache()
      return true
    } catch (error) {
      if (!(error instanceof ApiError)) throw error
      if (error.code !== 'unreachable') this.showError(error) // that is for the watchdog to report
      return error.code === 'invalid' // a retry would not help
    }
  }

  // Renders the current data without fetching.
  rerender() {
    const notices = [
      !node.hasLeader && !this.reportsLeader && outageNotice(this.cluster),
      node.hasLeader && this.gap && notice('warning', this.gap, 'The data shown may be incomplete or stale.'),
      this.needsQueues && queueList.isTruncated && truncationNote(),
    ]
    const age = (this.isSnapshot || this.isLate) && ageNote(this.loadedAt)
    this.render(html`<div class="notices">${notices}</div>${this.view(this.data)}${age}`)
    this.afterRender?.()
    if (this.error) this.showError(this.error)
  }

  clear() {
    if (this.inert) this.replaceChildren()
    this.inert = false
  }

  render(markup) {
    this.clear()
    render(this, markup)
    this.markPending()
    if (this.isConnected) document.title = `${this.querySelector('h1').textContent.trim()} · raftq`
  }

  showError(error) {
    this.error = error
    if (NOT_FOUND.includes(error.code)) this.render(this.notFound(error))
    else if (error.code === 'invalid') this.render(this.invalid(error))
    else if (error.code in DENIALS) this.showDenied(error)
    else this.showStale(error)
  }

  showDenied({ code, message }) {
    const [title, advice] = DENIALS[code]
    cache.clear()
    this.clear()
    render(this, html`<div class="notices">${notice('warning', title, `${message}. ${advice}`)}</div>`)
  }

  // A page whose every part is about the present has a `staleView`.
  showStale({ message }) {
    this.clear()
    if (this.staleView || !this.querySelector(':scope > .notices:first-child')) {
      render(this, html`<div class="notices"></div>${this.staleView?.()}`)
    }
    const others = this.cluster?.members.length > 1 ? ' The other nodes also serve this dashboard.' : ''
    render(this.firstElementChild, notice('warning', message, `Retrying.${others}`))
    const age = this.loadedAt ? ` Last updated at ${formatTime(this.loadedAt, Date.now())}.` : ''
    this.querySelector('.summary')?.replaceChildren(`The current state is unknown.${age}`)
  }

  // A page with a search form keeps it, so that the user can correct it.
  invalid({ field, message }) {
    return html`<div class="notices"></div>${pageHeader({ title: this.heading ?? 'Invalid address' })}
      ${this.searchForm?.()}${empty('Invalid filter', sentence(field ? `${field}: ${message}` : message))}`
  }

  notFound(error) {
    return pageHeader({ title: 'Not found', message: `${error.message}.` })
  }
}
