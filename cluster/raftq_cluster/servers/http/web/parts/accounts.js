// Signs the reader in with an account of their company: OpenID Connect, authorization code with PKCE. The provider sends
// them back to this page with a code, and a node gets the token for it (auth/sign_in.py).
import { Problem, signIn } from './api.js'

const ASKED = 'raftq-asked'

const here = () => location.origin + location.pathname
const base64url = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes)))
  .replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '')
export const hostOf = (issuer) => new URL(issuer).host

// Sends the reader to a provider, as the node lists it.
export async function leaveTo({ issuer, sends_iss: isNamed, authorization_endpoint: address, parameters }) {
  const verifier = base64url(crypto.getRandomValues(new Uint8Array(32)))
  // The hash is known only to this tab and the provider. So it also tells whether an answer and its token belong to this
  // sign-in.
  const hash = base64url(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(verifier)))
  sessionStorage.setItem(ASKED, JSON.stringify({ issuer, isNamed, verifier, hash, search: location.search }))
  const url = new URL(address)
  for (const [name, value] of Object.entries({
    ...parameters, redirect_uri: here(), state: hash, nonce: hash, code_challenge: hash, code_challenge_method: 'S256',
  })) url.searchParams.set(name, value)
  location.replace(url)
}

// Gives the account for the provider's answer in the address, if there is one. The address is then what it was before.
export async function comeBack() {
  const given = new URLSearchParams(location.search)
  if (!given.has('state')) return null
  const { issuer, isNamed, verifier, hash, search = '' } = JSON.parse(sessionStorage.getItem(ASKED) ?? '{}')
  sessionStorage.removeItem(ASKED)
  history.replaceState(null, '', here() + search)
  const from = given.get('iss') ?? (isNamed ? '' : issuer)
  if (given.get('state') !== hash || from !== issuer) {
    throw new Problem({ detail: 'this tab has not begun the sign-in that has ended here. Please begin again' })
  }
  if (!given.has('code')) {
    throw new Problem({ detail: `${hostOf(issuer)} refuses: ${given.get('error_description') || given.get('error')}` })
  }
  const code = { code: given.get('code'), code_verifier: verifier, redirect_uri: here() }
  return { issuer, ...await signIn({ issuer, ...code }) }
}
