// Cached state that the sidebar and the pages share: members, queues, cluster time and permissions.
import { claimant, get, identify, node, read } from './api.js'
import { yieldToBrowser } from './poll.js'
import { invalidate } from './updates.js'
import { baseQueue, emptyRow, matches, rowOf, settingOf } from './model.js'

const CACHE_MS = 1000
const MAX_QUEUES = 10_000
const TIME_MS = 60_000
const MAX_CLAIMANT = 64 // characters

// Caches the result of load() for ms. Concurrent callers share one request.
export function cached(load, ms) {
  let result = null
  let at = -Infinity
  return () => {
    if (performance.now() - at > ms) {
      at = performance.now()
      result = load()
      result.catch(() => { at = -Infinity })
    }
    return result
  }
}

// Polled, because no event reports a lost node.
let signature = ''
export const members = cached(async () => {
  const cluster = await get('/v1/cluster')
  node.hasLeader = cluster.leader !== ''
  const before = signature
  const nodes = cluster.members.map(({ id, role, unreachable, warnings, outage }) =>
    [id, role, unreachable, warnings, outage])
  signature = JSON.stringify([cluster.leader, cluster.warnings, nodes])
  if (signature !== before) invalidate()
  return cluster
}, CACHE_MS)

// The node lists only non-empty queues. This adds the empty ones that a worker polls.
async function withServed(list) {
  const known = new Set(list.map(({ name }) => name))
  const served = (await workers()).flatMap(({ queues: names, ended_at: end }) => (end ? [] : names.map(baseQueue)))
  const empty = new Set(served.filter((name) => !known.has(name)))
  return [...list, ...[...empty].map(emptyRow)]
}

// Whether the queue list is truncated. The total covers all queues.
export const queueList = { isTruncated: false, total: null }

// The queues with the most tasks, sorted by name.
export const queues = cached(async () => {
  await members()
  const { functions, total } = await read('/v1/job-counts', { sort: 'tasks', limit: MAX_QUEUES })
  await yieldToBrowser()
  const rows = functions.map(rowOf)
  await yieldToBrowser()
  Object.assign(queueList, { isTruncated: total.queues > MAX_QUEUES, total })
  return withServed(rows)
}, CACHE_MS)

const counted = async (names) => (await read('/v1/job-counts', { exact: names })).functions.map(rowOf)

// Reads rows again if the list is truncated, because their queues may be missing from it.
export async function completeRows(rows) {
  if (!queueList.isTruncated || !rows.length) return rows
  const found = new Map((await counted(rows.map(({ name }) => name))).map((row) => [row.name, row]))
  return rows.map(({ name }) => found.get(name) ?? emptyRow(name))
}

// One queue, which need not be in that list. It can be paused without having tasks.
export async function queueOf(name) {
  const [[stats = emptyRow(name)], { settings }] = await Promise.all([counted([name]), read('/v1/settings')])
  return { stats: { ...stats, paused: settingOf(name, 'paused', settings)?.value ?? false }, settings }
}

// The workers and the queues that they poll.
export const workers = cached(async () => (await get('/v1/workers')).workers, CACHE_MS)
const polls = (name) => ({ queues: names, ended_at: end }) => !end && names.includes(name)
export const isServed = (known, name) => known.some(polls(name))

// Ages use the cluster's clock, which may differ from the browser's.
let clockOffset = 0
export const now = () => Date.now() + clockOffset
export const syncClock = cached(async () => {
  await members()
  if (node.hasLeader) clockOffset = (await get('/v1/time')).now - Date.now()
}, TIME_MS)

let grants = []
export const currentToken = cached(async () => {
  const { name, permissions } = await identify()
  claimant.name = ['dashboard', name].filter(Boolean).join(':').slice(0, MAX_CLAIMANT)
  grants = permissions.map((text) => {
    const [actions, ...pattern] = text.split(':')
    return { actions: actions.split(','), pattern: pattern.join(':') }
  })
  return { name, permissions }
}, TIME_MS)

// The queue patterns for which the token has a permission.
export const allowed = (permission) =>
  grants.filter(({ actions }) => actions.includes(permission) || actions.includes('all')).map(({ pattern }) => pattern)
export const readable = () => allowed('read')
export const canReadAll = () => readable().includes('*')

// The required permissions that the token lacks, or ''. requires: 'delete:/mail/err insert:/mail'.
export function missing(requires) {
  const lacks = (required) => {
    const [permission, ...queue] = required.split(':')
    return !grants.some(({ actions, pattern }) =>
      (actions.includes(permission) || actions.includes('all')) && matches(pattern, queue.join(':')))
  }
  return requires.split(' ').filter((required) => required && lacks(required)).join(' and ')
}

// How many more nodes can fail before work stops; negative if it has stopped. Raft needs a majority of its voters.
export function tolerableFailures({ backend, members: all, leader }) {
  const voters = all.filter(({ is_voter: isVoter }) => isVoter)
  const healthy = voters.filter(({ role, outage, disk_stalled: isStalled }) =>
    role !== 'lost' && !outage && !isStalled).length
  const needed = backend === 'postgres' ? 1 : Math.floor(voters.length / 2) + 1
  return leader ? healthy - needed : -1
}

// Describes the cluster's fault tolerance. Empty if a node has a problem, which the problem list reports.
export function faultTolerance(cluster, problems) {
  const { backend, leader, members: all, shard } = cluster
  const left = tolerableFailures(cluster)
  if (left < 0 || problems.some(({ queue, severity }) => !queue || severity === 'critical')) return ''
  if (backend === 'postgres') return 'Tasks are stored in PostgreSQL.'
  if (backend === 'memory') return 'Tasks are stored in memory and are lost when the node stops.'
  if (all.length === 1 && shard) return `Shard ${shard} is not replicated: ${leader} is its only node.`
  if (all.length === 1) return `Tasks are not replicated: ${leader} is the only node.`
  const subject = shard ? `Shard ${shard}` : 'The cluster'
  if (!left) return `${subject} loses quorum if one node fails.`
  return `${subject} tolerates ${left} node ${left === 1 ? 'failure' : 'failures'}.`
}
