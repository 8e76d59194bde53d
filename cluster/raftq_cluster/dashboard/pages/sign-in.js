// Sign in with single sign-on or a token. The token is stored until the tab is closed.
import { html, render } from '../lib/html.js'
import { icon, logo } from '../lib/icons.js'
import '../lib/command.js'
import { handleCallback, hostOf, redirectToProvider } from '../lib/oidc.js'
import { get, refusal, token } from '../lib/api.js'

const LAST = 'raftq-issuer' // the issuer last used in this browser
const UNKNOWN = 'Invalid token. It may have been rotated or revoked.'
const ENDED = 'Your session has expired.'

const param = (name) => new URLSearchParams(location.search).get(name) ?? ''

// Only dashboard pages are allowed, to prevent an open redirect.
const target = () => (/^[a-z-]+\.html(\?|$)/.test(param('to')) ? param('to') : './')

// Why a provider is unavailable, if it is.
const unavailableReason = ({ issuer, authorization_endpoint: address }) => {
  if (!address) return `${hostOf(issuer)} has not responded to this node yet, or its sign-in URL is not HTTPS.`
  return !globalThis.isSecureContext && `To sign in with ${hostOf(issuer)}, open the dashboard over HTTPS.`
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
      if (button) redirectToProvider(this.providers[button.dataset.provider])
    })
    if (param('out')) localStorage.removeItem(LAST)
    try {
      this.providers = await get('/ui/providers', {}, { secret: '' })
      const account = await handleCallback()
      if (account) return this.enter(account)
    } catch (error) {
      return this.show(`Sign-in failed: ${error.message}.`)
    }
    const last = this.providers.find((provider) =>
      provider.issuer === localStorage.getItem(LAST) && !unavailableReason(provider))
    if (last && location.search && !token.value) return redirectToProvider(last)
    const isRejected = token.value && location.search // redirected here despite having a token
    return this.show(isRejected && (token.account.issuer ? ENDED : UNKNOWN))
  }

  show(invalid) {
    const isTokenOnly = !this.providers.length
    const out = !invalid && this.providers.find(({ issuer }) => issuer === param('out'))
    render(this, html`
      <form>
        ${logo(28)}
        <h1>Sign in to raftq</h1>
        <p class="notice failed" role="alert" ${!invalid && html`hidden`}>${icon('failed')}<span>${invalid}</span></p>
        ${out && html`<p class="note">You are signed out of raftq, but not of ${hostOf(out.issuer)}.
          ${out.end_session_endpoint && html`<a href="${out.end_session_endpoint}">Sign out there, too</a>`}</p>`}
        ${this.providers.map((provider, n) => html`
          <button class="primary" type="button" data-provider="${n}" ${unavailableReason(provider) && html`disabled`}>
            Sign in with ${hostOf(provider.issuer)}</button>
          ${unavailableReason(provider) && html`<p class="note">${unavailableReason(provider)}</p>`}`)}
        <input name="username" autocomplete="username" value="raftq" hidden>
        <label class="field">${isTokenOnly ? 'Token' : 'Or use a token'}
          <input type="password" name="token" autocomplete="current-password"
            required aria-invalid="${Boolean(invalid)}">
        </label>
        <button class="${isTokenOnly && 'primary'}">Sign in</button>
        ${isTokenOnly && html`<div class="help note">
          <p>The token is stored until you close this tab. An administrator can create one with:</p>
          <rq-command line="raftq token new NAME --grant 'read:*' --file tokens.toml"></rq-command>
        </div>`}
      </form>`)
    this.querySelector('button.primary:enabled, [type=password]').focus()
  }

  async enterToken(input) {
    const secret = input.value.trim()
    try {
      if (/[^!-~]|["']/.test(secret)) throw refusal('Invalid token. Paste it without quotes or spaces')
      await get('/v1/token', {}, { secret })
    } catch (error) {
      this.show(error.code === 'unauthenticated' ? UNKNOWN : `${error.message}.`)
      input.select()
      return
    }
    this.enter({ token: secret })
  }

  // Continues in this tab, or in the one that is waiting (reauthenticate.js).
  enter(account) {
    if (account.issuer) localStorage.setItem(LAST, account.issuer)
    if (!param('for')) {
      token.save(account)
      location.replace(target())
      return
    }
    new BroadcastChannel(param('for')).postMessage(account)
    render(this, html`<form>${logo(28)}<h1>You are signed in</h1><p>You can return to the original tab.</p></form>`)
    close()
  }
}

customElements.define('rq-sign-in', SignIn)
