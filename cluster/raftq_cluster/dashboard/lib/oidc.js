// Single sign-on: OpenID Connect authorization code flow with PKCE. The provider redirects back with a code, which a
// node exchanges for a token (auth/sign_in.py).
import { ApiError, signIn } from './api.js'

const PENDING = 'raftq-pending-sign-in'

const callbackUrl = () => location.origin + location.pathname
const base64url = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes)))
  .replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '')
export const hostOf = (issuer) => new URL(issuer).host

// Redirects to a provider from the node's list.
export async function redirectToProvider({
  issuer, sends_iss: sendsIssuer, authorization_endpoint: address, parameters,
}) {
  const verifier = base64url(crypto.getRandomValues(new Uint8Array(32)))
  // Only this tab and the provider know the hash, so it also serves as state and nonce.
  const hash = base64url(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(verifier)))
  sessionStorage.setItem(PENDING, JSON.stringify({ issuer, sendsIssuer, verifier, hash, search: location.search }))
  const url = new URL(address)
  for (const [name, value] of Object.entries({
    ...parameters, redirect_uri: callbackUrl(), state: hash,
    nonce: hash, code_challenge: hash, code_challenge_method: 'S256',
  })) url.searchParams.set(name, value)
  location.replace(url)
}

// Completes the sign-in if the URL is the provider's callback, and restores the original URL. Returns the account.
export async function handleCallback() {
  const params = new URLSearchParams(location.search)
  if (!params.has('state')) return null
  const { issuer, sendsIssuer, verifier, hash, search = '' } = JSON.parse(sessionStorage.getItem(PENDING) ?? '{}')
  sessionStorage.removeItem(PENDING)
  history.replaceState(null, '', callbackUrl() + search)
  const from = params.get('iss') ?? (sendsIssuer ? '' : issuer)
  if (params.get('state') !== hash || from !== issuer) {
    throw new ApiError({ detail: 'this sign-in was not started in this tab. Try again' })
  }
  if (!params.has('code')) {
    throw new ApiError({
      detail: `${hostOf(issuer)} denied access: ${params.get('error_description') || params.get('error')}`,
    })
  }
  const code = { code: params.get('code'), code_verifier: verifier, redirect_uri: callbackUrl() }
  return { issuer, ...await signIn({ issuer, ...code }) }
}
