// Client for the public API (docs/http.md) of the node that served the dashboard.
import { parse, stringify } from './json.js'
import { reauthenticate } from './reauthenticate.js'

const TOKEN = 'raftq-token'
const ACCOUNT = 'raftq-account'
const TIMEOUT_MS = 15_000
const MAX_ATTEMPTS = 4
const BACKOFF_MS = 500

// Stored per tab, until the tab is closed.
export const token = {
  get value() { return sessionStorage.getItem(TOKEN) ?? '' },
  // With single sign-on: issuer, name and an optional refresh_token.
  get account() { return JSON.parse(sessionStorage.getItem(ACCOUNT) ?? '{}') },
  save({ token: secret, ...account }) {
    sessionStorage.setItem(TOKEN, secret)
    sessionStorage.setItem(ACCOUNT, JSON.stringify(account))
    dispatchEvent(new Event('token'))
  },
  clear() {
    sessionStorage.removeItem(TOKEN)
    sessionStorage.removeItem(ACCOUNT)
  },
}

// The node's state, according to the latest responses. watchdog.js counts quietMs, the time since the last one.
export const node = { id: '', hasLeader: true, quietMs: 0, awaitsSignIn: false, isRejected: false }

// The actor recorded in events: "dashboard" or "dashboard:TOKEN_NAME".
export const claimant = { name: 'dashboard' }
export const byUser = (body) => ({ claimant: claimant.name, ...body })

// The node's problem document, or the code `unreachable`.
export class ApiError extends Error {
  constructor({ detail, ...rest }) {
    super(detail)
    Object.assign(this, rest)
  }
}

// A refusal by the dashboard itself. field: the name of a form's field.
export const refusal = (detail, field) => new ApiError({ code: 'invalid', detail, field })
export const movedOn = (subject, field) =>
  refusal(`${subject} has changed since the page showed it. Look at it again`, field)

export const unreachable = () =>
  new ApiError({ code: 'unreachable', detail: `${node.id || location.host} is unreachable`, retryable: true })

// The node refuses a blank filter. An empty `schedule` is the one in code, and an empty `id` must not select all.
const isOmitted = (name, value) => value === undefined || (value === '' && !['schedule', 'id'].includes(name))

function urlOf(path, query) {
  const url = new URL(path, location.origin)
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values].flat()) if (!isOmitted(name, value)) url.searchParams.append(name, value)
  }
  return url
}

async function send(method, path, options = {}) {
  const { query = {}, body, key, secret = token.value, isExact = false } = options
  const headers = { Accept: 'application/json' }
  if (secret) headers.Authorization = `Bearer ${secret}`
  if (body) headers['Content-Type'] = 'application/json'
  if (key) headers['Idempotency-Key'] = key
  const signal = AbortSignal.timeout(TIMEOUT_MS)
  const text = body && stringify(body)
  const request = { method, headers, signal, body: text, credentials: 'omit', cache: 'no-store' }
  let response, responseText
  try {
    response = await fetch(urlOf(path, query), request)
    responseText = await response.text()
  } catch {
    throw unreachable()
  }
  if (!response.headers.get('Content-Type')?.includes('json')) { // a proxy has responded in place of the node
    const isRefused = response.status >= 400 && response.status < 500
    throw isRefused ? refusal(`a proxy has responded with ${response.status}`) : unreachable()
  }
  node.id = response.headers.get('X-Raftq-Node') ?? node.id
  node.quietMs = 0
  const document = (isExact ? parse : JSON.parse)(responseText)
  if (response.ok) {
    isSignedIn ||= options.secret === undefined
    node.isRejected = false
    return document
  }
  if (document.code === 'unauthenticated' && options.secret === undefined) {
    if (!options.isRetry && await renewed(secret)) return send(method, path, { ...options, isRetry: true })
    node.isRejected = true
  }
  throw new ApiError(document)
}

export const signIn = (account) => send('POST', '/ui/sign-in', { secret: '', body: account })

let isSignedIn = false
let renewing = null
let identity = null

// Waits until a rejected token has been replaced. Returns false if the user is redirected to the sign-in page.
async function renewed(refused) {
  if (!renewing && token.value !== refused) return true
  renewing ??= (async () => {
    const isRenewed = await renew()
    if (identity && token.value !== refused) await identify({ secret: token.value }).catch(startOver)
    return isRenewed
  })().finally(() => { renewing = null })
  return renewing
}

// Discards everything that this tab has loaded. It never resolves, so no request continues under another identity.
export function startOver() {
  document.body.replaceChildren()
  location.reload()
  return new Promise(() => {})
}

// The token's name and permissions. If they are not those under which the pages have loaded their data, it starts over.
export async function identify(options) {
  const { name, permissions } = await get('/v1/token', {}, options)
  const current = JSON.stringify([name, permissions])
  identity ??= current
  return current === identity ? { name, permissions } : startOver()
}

async function renew() {
  const { issuer, refresh_token: key } = token.account
  if (key) {
    try {
      token.save({ issuer, refresh_token: key, ...await signIn({ issuer, refresh_token: key }) })
      return true
    } catch (error) {
      if (error.retryable) throw error
    }
  }
  if (!isSignedIn) {
    redirectToSignIn()
    return false
  }
  node.awaitsSignIn = true
  const account = await reauthenticate(randomKey())
  node.awaitsSignIn = false
  if (!account) return startOver()
  token.save(account)
  return true
}

// Downloads a file; onProgress(bytes) aborts by returning false. A truncated download throws.
export async function download(path, onProgress) {
  const headers = token.value ? { Authorization: `Bearer ${token.value}` } : {}
  const controller = new AbortController()
  try {
    const response = await fetch(path, { headers, signal: controller.signal, credentials: 'omit', cache: 'no-store' })
    if (!response.ok) throw new ApiError(await response.json())
    let bytes = 0
    const transform = (chunk, rest) => {
      bytes += chunk.length
      if (onProgress(bytes) === false) controller.abort()
      rest.enqueue(chunk)
    }
    return await new Response(response.body.pipeThrough(new TransformStream({ transform }))).blob()
  } catch (error) {
    if (error instanceof ApiError) throw error
    throw new ApiError({ code: 'unreachable', detail: 'The download was interrupted' })
  }
}

function redirectToSignIn() {
  const here = location.pathname.split('/').at(-1) + location.search
  location.replace(`sign-in.html?to=${encodeURIComponent(here)}`)
}

// For endpoints without a `consistency` parameter.
export const get = (path, query, options) => send('GET', path, { query, ...options })

// Listings omit longer values, so that a producer cannot overload the node or the dashboard.
export const SHORT_VALUES = { max_value_bytes: 20_000 }

// When and why read() has last fallen back. Its result then lacks the shards that are down.
export const fallback = { at: 0, reason: '' }

// A consistent read, which falls back to a stale read if there is no leader or a shard is unavailable.
export async function read(path, query = {}, options = {}) {
  try {
    if (node.hasLeader) return await get(path, query, options)
  } catch (error) {
    if (error.code !== 'unavailable') throw error
    Object.assign(fallback, { at: Date.now(), reason: error.message })
  }
  return get(path, { ...query, consistency: 'stale' }, options)
}

// randomUUID() requires a secure context.
const randomKey = () =>
  Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join('')

// A dry run of a write.
export const preview = (path, body) => send('POST', path, { body: { ...body, dry_run: true } })

// An idempotent write: retries use the same idempotency key, so the node replays the original response. It calls
// onDoubt() if an attempt may have been applied, because a later attempt's error says nothing about that one.
export async function change(method, path, body, onDoubt) {
  const key = randomKey()
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await send(method, path, { body, key, isExact: true })
    } catch (error) {
      if (['outcome_unknown', 'unreachable', 'internal'].includes(error.code)) onDoubt()
      const stale = error.failed?.find(({ reason }) => reason === 'version' || reason === 'missing')
      if (stale) throw movedOn(stale.id)
      if (!error.retryable || attempt === MAX_ATTEMPTS) throw error
      await new Promise((resolve) => { setTimeout(resolve, error.retry_after_ms ?? BACKOFF_MS) })
    }
  }
}
