// Sign in: with an account of the company, or with a token. It stays in this tab, and is gone when the tab is closed.
import { html, draw } from '../parts/html.js'
import { icon, logo } from '../parts/marks.js'
import '../parts/command.js'
import { comeBack, hostOf, leaveTo } from '../parts/accounts.js'
import { get, token } from '../parts/api.js'

const LAST = 'raftq-issuer' // with which somebody signed in last in this browser
const UNKNOWN = 'The node does not know your token. It may have been replaced.'
const ENDED = 'Your sign-in has ended.'

const given = (name) => new URLSearchParams(location.search).get(name) ?? ''

// Only a page of this folder: the address may have been made by somebody else.
const goal = () => (/^[a-z-]+\.html(\?|$)/.test(given('to')) ? given('to') : './')

// Why an account cannot be used now.
const hindrance = ({ issuer, authorization_endpoint: address }) => {
  if (!address) return `${hostOf(issuer)} has not answered this node yet, or its sign-in page has no https://.`
  return !globalThis.isSecureContext && `To sign in with ${hostOf(issuer)}, open this page with https://.`
}

class SignIn extends HTMLElement {
  providers = []

  async connectedCallback() {
    this.addEventListener('submit', (event) => {
      event.preventDefault()
      this.enterToken(event.target.token)
    })
    this.addEventListener('click', ({ target }) => {
      const button = target.closest('[data-provider]')
      if (button) leaveTo(this.providers[button.dataset.provider])
    })
    if (given('out')) localStorage.removeItem(LAST)
    try {
      this.providers = await get('/ui/providers', {}, { secret: '' })
      const account = await comeBack()
      if (account) return this.enter(account)
    } catch (problem) {
      return this.show(`You are not signed in: ${problem.message}.`)
    }
    const last = this.providers.find((provider) => provider.issuer === localStorage.getItem(LAST) && !hindrance(provider))
    if (last && location.search && !token.value) return leaveTo(last)
    const isRefused = token.value && location.search // and led here
    return this.show(isRefused && (token.account.issuer ? ENDED : UNKNOWN))
  }

  show(wrong) {
    const isPlain = !this.providers.length
    const out = !wrong && this.providers.find(({ issuer }) => issuer === given('out'))
    draw(this, html`
      <form>
        ${logo(28)}
        <h1>Sign in to raftq</h1>
        <p class="notice failed" role="alert" ${!wrong && html`hidden`}>${icon('failed')}<span>${wrong}</span></p>
        ${out && html`<p class="note">You are signed out of raftq, but not of ${hostOf(out.issuer)}.
          ${out.end_session_endpoint && html`<a href="${out.end_session_endpoint}">Sign out there, too</a>`}</p>`}
        ${this.providers.map((provider, n) => html`
          <button class="chief" type="button" data-provider="${n}" ${hindrance(provider) && html`disabled`}>
            Sign in with ${hostOf(provider.issuer)}</button>
          ${hindrance(provider) && html`<p class="note">${hindrance(provider)}</p>`}`)}
        <input name="username" autocomplete="username" value="raftq" hidden>
        <label class="field">${isPlain ? 'Token' : 'Or with a token'}
          <input type="password" name="token" autocomplete="current-password" required aria-invalid="${Boolean(wrong)}">
        </label>
        <button class="${isPlain && 'chief'}">Sign in</button>
        ${isPlain && html`<div class="help note">
          <p>This tab keeps it until you close it. No token? Whoever runs the cluster makes one:</p>
          <rq-command line="raftq token new NAME --grant 'read:*' --file tokens.toml"></rq-command>
        </div>`}
      </form>`)
    this.querySelector('button.chief:enabled, [type=password]').focus()
  }

  async enterToken(input) {
    const secret = input.value.trim()
    try {
      await get('/v1/token', {}, { secret })
    } catch (problem) {
      this.show(problem.code === 'unauthenticated' ? UNKNOWN : `${problem.message}.`)
      input.select()
      return
    }
    this.enter({ token: secret })
  }

  // Goes on in this tab, or in the one that waits for it (sign-in-again.js).
  enter(account) {
    if (account.issuer) localStorage.setItem(LAST, account.issuer)
    if (!given('for')) {
      token.keep(account)
      location.replace(goal())
      return
    }
    new BroadcastChannel(given('for')).postMessage(account)
    draw(this, html`<form>${logo(28)}<h1>You are signed in</h1><p>Go on in the tab from which you came.</p></form>`)
    close()
  }
}

customElements.define('rq-sign-in', SignIn)
