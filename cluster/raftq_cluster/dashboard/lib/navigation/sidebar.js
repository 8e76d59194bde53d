// <rq-sidebar>: navigation with badges, the current token, and the connection status.
import { html, render } from '../html.js'
import { icon, logo } from '../icons.js'
import { count } from '../format.js'
import { ApiError, node, token } from '../api.js'
import { canReadAll, currentToken, members, queueList, queues, readable } from '../cluster.js'
import { poll } from '../poll.js'
import { isSilent } from '../watchdog.js'
import './shortcuts.js'
import { openPalette } from './palette.js'
import { menuOf, pageOf, PAGES } from './routes.js'

// The badge of each page.
function badgesOf({ backend, leader, members: nodes }, list) {
  const { isTruncated, total: { failed } } = queueList
  const lost = nodes.filter(({ role }) => role === 'lost')
  const outage = backend === 'postgres' ? 'no database' : 'no leader'
  const warning = !leader ? outage : lost.length > 0 && `${lost.length} down`
  return {
    queues: list.length > 0 && { count: count(list.length) + (isTruncated ? '+' : '') },
    failed: failed > 0 && { count: count(failed), tone: 'failed' },
    cluster: warning && { count: warning, tone: 'warning' },
  }
}

const link = ({ name, title, page }, here, badge) => html`
  <a class="${name}" href="${page}" ${here === name && html`aria-current="page"`}>
    ${icon(name)}<span>${title}</span>
    ${badge && html`<span class="count ${badge.tone}">${badge.count}</span>`}
  </a>`

function faultOfConnection() {
  if (isSilent()) return 'Cannot reach'
  return node.isRejected ? 'Token rejected by' : ''
}

const connectionStatus = (fault, identity) => html`
  <p class="state ${fault ? 'warning' : 'healthy'}">
    ${icon(fault ? 'warning' : 'healthy')}${fault || 'Connected to'} ${node.id || location.host}</p>
  ${identity && html`<p><a href="token.html">${identity.name || 'Authentication off'}</a>${
    !canReadAll() && `can read ${readable().join(', ') || 'no queues'}`}</p>`}`

class Sidebar extends HTMLElement {
  badges = {}
  fault = ''

  connectedCallback() {
    this.setAttribute('role', 'banner')
    this.addEventListener('click', ({ target }) => {
      const handlers = { search: () => openPalette(), keys: () => openPalette('keys'), theme: toggleTheme, signOut }
      handlers[target.closest('[data-action]')?.dataset.action]?.()
    })
    poll(this, (needsFetch) => this.load(needsFetch))
  }

  async load(needsFetch) {
    try {
      this.identity = await currentToken()
      const cluster = await members()
      if (needsFetch) this.badges = badgesOf(cluster, await queues())
      return true
    } catch (error) {
      if (!(error instanceof ApiError)) throw error
      return false
    } finally {
      this.show()
    }
  }

  checkNode() {
    if (this.fault !== faultOfConnection()) this.show()
  }

  show() {
    this.fault = faultOfConnection()
    if (node.isRejected) this.badges = {}
    const here = document.querySelector('main > *')?.menu ?? menuOf(pageOf(location))
    render(this, html`
      <a class="skip button" href="#main">Skip to content</a>
      <a class="brand" href="./">${logo(18)}raftq</a>
      <button class="search" type="button" aria-label="Search" data-action="search">
        ${icon('search')}<span>Search</span><kbd>/</kbd>
      </button>
      <nav class="menu" aria-label="Main">
        ${PAGES.map((item) => link(item, here, this.badges[item.name]))}
      </nav>
      <div class="connection note">
        ${connectionStatus(this.fault, this.identity)}
        <p class="tools">
          <button class="bare" type="button" aria-label="Toggle dark mode" data-action="theme">${icon('theme')}</button>
          <button class="bare" type="button" aria-label="Keyboard shortcuts" data-action="keys"><kbd>?</kbd></button>
          ${token.value && html`<button class="bare out" type="button" data-action="signOut">Sign out</button>`}
        </p>
      </div>`)
  }
}

function signOut() {
  const { issuer = '' } = token.account
  token.clear()
  location.href = `sign-in.html?out=${encodeURIComponent(issuer)}`
}

function toggleTheme() {
  const root = document.documentElement
  const isDark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches
  root.dataset.theme = isDark ? 'light' : 'dark'
  localStorage.setItem('theme', root.dataset.theme)
}

customElements.define('rq-sidebar', Sidebar)
