// The node that served this page, over the public API (docs/http.md). Nothing else on the page sends requests.

const TOKEN = 'raftq-token'
const ACCOUNT = 'raftq-account'
const ANSWER_MS = 15_000
const TRIES = 4
const AGAIN_MS = 500
const BRIEF_MS = 5000

// In this tab alone, and gone with it.
export const token = {
  get value() { return sessionStorage.getItem(TOKEN) ?? '' },
  // With a company's account: its issuer and name, and perhaps the refresh_token that renews the token.
  get account() { return JSON.parse(sessionStorage.getItem(ACCOUNT) ?? '{}') },
  keep({ token: secret, ...account }) {
    sessionStorage.setItem(TOKEN, secret)
    sessionStorage.setItem(ACCOUNT, JSON.stringify(account))
    dispatchEvent(new Event('token'))
  },
  forget() {
    sessionStorage.removeItem(TOKEN)
    sessionStorage.removeItem(ACCOUNT)
  },
}

// What the last answers said of the node: who it is, and whether the cluster has a leader.
export const node = { id: '', hasLeader: true, heardAt: -Infinity }

// Who changes things here, as events and histories tell it: "page", or "page:" and the name of the token.
export const claimant = { name: 'page' }

// A refusal as the node words it, or `unreachable`.
export class Problem extends Error {
  constructor({ detail, ...rest }) {
    super(detail)
    Object.assign(this, rest)
  }
}

// Whether the node answered a moment ago: it may only restart, or another one may take over at its address. So the reader
// is not told yet.
export const isBrief = ({ code }) => code === 'unreachable' && performance.now() - node.heardAt < BRIEF_MS

// A number that JavaScript would round keeps its digits, also when it is written again.
const exactly = (_, value, context) => (
  typeof value === 'number' && context?.source !== undefined && String(value) !== context.source && JSON.rawJSON
    ? JSON.rawJSON(context.source)
    : value
)
export const parse = (text) => JSON.parse(text, exactly)

function addressOf(path, query) {
  const url = new URL(path, location.origin)
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values].flat()) if (value !== undefined) url.searchParams.append(name, value)
  }
  return url
}

async function ask(method, path, options = {}) {
  const { query = {}, body, key, secret = token.value, isExact = false } = options
  const headers = { Accept: 'application/json' }
  if (secret) headers.Authorization = `Bearer ${secret}`
  if (body) headers['Content-Type'] = 'application/json'
  if (key) headers['Idempotency-Key'] = key
  const signal = AbortSignal.timeout(ANSWER_MS)
  const text = body && JSON.stringify(body)
  const request = { method, headers, signal, body: text, credentials: 'omit', cache: 'no-store' }
  let answer, said
  try {
    answer = await fetch(addressOf(path, query), request)
    said = await answer.text()
  } catch {
    throw new Problem({ code: 'unreachable', detail: `${node.id || location.host} does not answer`, retryable: true })
  }
  node.id = answer.headers.get('X-Raftq-Node') ?? node.id
  node.heardAt = performance.now()
  const document = (isExact ? parse : JSON.parse)(said)
  if (answer.ok) {
    isSignedIn ||= options.secret === undefined
    return document
  }
  const isOver = document.code === 'unauthenticated' && options.secret === undefined && !options.isRepeated
  if (!isOver || !await renewed(secret)) throw new Problem(document)
  return ask(method, path, { ...options, isRepeated: true })
}

export const signIn = (account) => ask('POST', '/ui/sign-in', { secret: '', body: account })

let isSignedIn = false
let renewing = null

// Waits until another token has replaced one that the node has refused. Gives false if the reader has to leave the page.
async function renewed(refused) {
  if (token.value !== refused) return true
  renewing ??= renew().finally(() => { renewing = null })
  return renewing
}

async function renew() {
  const { issuer, refresh_token: key } = token.account
  if (key) {
    try {
      token.keep({ issuer, refresh_token: key, ...await signIn({ issuer, refresh_token: key }) })
      return true
    } catch (problem) {
      if (problem.retryable) throw problem
    }
  }
  if (isSignedIn) await (await import('./sign-in-again.js')).signInAgain(token, newKey())
  else leaveToSignIn()
  return isSignedIn
}

// Gets a whole file; told(bytes) hears how much has come, and stops it by giving false. Half a file is an error.
export async function download(path, told) {
  const headers = token.value ? { Authorization: `Bearer ${token.value}` } : {}
  const stopping = new AbortController()
  try {
    const answer = await fetch(path, { headers, signal: stopping.signal, credentials: 'omit', cache: 'no-store' })
    if (!answer.ok) throw new Problem(await answer.json())
    let bytes = 0
    const transform = (piece, rest) => {
      bytes += piece.length
      if (told(bytes) === false) stopping.abort()
      rest.enqueue(piece)
    }
    return await new Response(answer.body.pipeThrough(new TransformStream({ transform }))).blob()
  } catch (problem) {
    if (problem instanceof Problem) throw problem
    throw new Problem({ code: 'unreachable', detail: 'The file did not come to its end' })
  }
}

function leaveToSignIn() {
  const here = location.pathname.split('/').at(-1) + location.search
  location.replace(`sign-in.html?to=${encodeURIComponent(here)}`)
}

// Reads what has no `consistency`.
export const get = (path, query, options) => ask('GET', path, { query, ...options })

// In lists, longer values are left out: whoever may insert a task could make a list too long for the node, or for the page.
export const SHORT = { max_value_bytes: 20_000 }

// Reads the newest state; without a leader, or if a shard cannot answer, what there is.
export async function read(path, query = {}, options = {}) {
  try {
    if (node.hasLeader) return await get(path, query, options)
  } catch (problem) {
    if (problem.code !== 'unavailable') throw problem
  }
  return get(path, { ...query, consistency: 'stale' }, options)
}

// randomUUID() is missing where the page came without TLS.
export const newKey = () =>
  Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join('')

// Changes something, once: a request whose outcome is not known is repeated under its key, and gets the first answer.
export async function change(method, path, body) {
  const key = newKey()
  for (let tries = 1; ; tries += 1) {
    try {
      return await ask(method, path, { body, key })
    } catch (problem) {
      if (!problem.retryable || tries === TRIES) throw problem
      await new Promise((resolve) => { setTimeout(resolve, problem.retry_after_ms ?? AGAIN_MS) })
    }
  }
}

const named = (body) => ({ claimant: claimant.name, ...body })
export const modify = (parts) => change('POST', '/v1/modify', named(parts))
export const configure = (settings) => change('PUT', '/v1/settings', named(settings))
