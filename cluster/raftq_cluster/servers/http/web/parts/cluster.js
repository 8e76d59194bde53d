// What frame and screens both want to know, asked once for all of them: the members, the queues, the time, the token.
import { claimant, get, node, read } from './api.js'
import { breath } from './live.js'
import { ring } from './news.js'
import { deadLetterQueue, grouped, homeOf, isSchedules, keptQueue, matches, none, ruleOf } from './places.js'

const FRESH_MS = 1000
const MAX_QUEUES = 10_000
const TIME_MS = 60_000
const MAX_CLAIMANT = 64 // characters
export const MAX_LAG = 1000 // log entries; a node further behind is no help if another one fails

// Gives what ask() gave within the last ms, also to those who ask while it is on its way.
export function remembered(ask, ms) {
  let answer = null
  let at = -Infinity
  return () => {
    if (performance.now() - at > ms) {
      at = performance.now()
      answer = ask()
      answer.catch(() => { at = -Infinity })
    }
    return answer
  }
}

// No event tells that a node is lost.
let standing = ''
export const members = remembered(async () => {
  const cluster = await get('/v1/cluster')
  node.hasLeader = cluster.leader !== ''
  const before = standing
  const nodes = cluster.members.map(({ id, role, unreachable, warnings }) => [id, role, unreachable, warnings])
  standing = JSON.stringify([cluster.leader, cluster.warnings, nodes])
  if (standing !== before) ring()
  return cluster
}, FRESH_MS)

// The node lists a queue while it has tasks. Here it stays as long as a worker takes from it.
async function withServed(list) {
  const known = new Set(list.map(({ name }) => name))
  const served = (await workers()).flatMap(({ queues: names, ended_at: end }) => (end ? [] : names.map(homeOf)))
  const empty = new Set(served.filter((name) => !known.has(name) && !isSchedules(name)))
  return [...list, ...[...empty].map(none)]
}

// Whether there are more queues than are listed. The total is of all queues.
export const listed = { isPart: false, total: null }

// The queues with the most tasks, sorted by name.
export const queues = remembered(async () => {
  await members()
  const { queues: found, total } = await read('/v1/queues', { sort: 'tasks', limit: MAX_QUEUES })
  await breath()
  const rows = grouped(found).sort((a, b) => (a.name < b.name ? -1 : 1))
  await breath()
  Object.assign(listed, { isPart: total.queues > MAX_QUEUES, total })
  return withServed(rows)
}, FRESH_MS)

const counted = async (names) => {
  const exact = names.flatMap((name) => [name, deadLetterQueue(name), keptQueue(name)])
  return grouped((await read('/v1/queues', { exact })).queues)
}

// Rows of that list with all their tasks: it may have a queue without its dead-letter queue.
export async function whole(rows) {
  if (!listed.isPart || !rows.length) return rows
  const found = new Map((await counted(rows.map(({ name }) => name))).map((row) => [row.name, row]))
  return rows.map(({ name }) => found.get(name) ?? none(name))
}

// One queue, which need not be in that list. It can be paused without having tasks.
export async function queueOf(name) {
  const [[here = none(name)], { settings }] = await Promise.all([counted([name]), read('/v1/settings')])
  return { here: { ...here, paused: ruleOf(name, 'paused', settings)?.value ?? false }, settings }
}

// Who takes tasks from which queues.
export const workers = remembered(async () => (await get('/v1/workers')).workers, FRESH_MS)
const takesFrom = (name) => ({ queues: names, ended_at: end }) => !end && names.includes(name)
export const isServed = (known, name) => known.some(takesFrom(name))
// A worker of jobs also takes the schedules of their app.
export const runsJobs = (known, name) =>
  known.filter(takesFrom(name)).some(takesFrom(name.replace(/\/[^/]*$/, '/schedules')))

// Ages are by the cluster's clock, which need not be this machine's.
let ahead = 0
export const now = () => Date.now() + ahead
export const clockRead = remembered(async () => {
  await members()
  if (node.hasLeader) ahead = (await get('/v1/time')).now - Date.now()
}, TIME_MS)

let grants = []
export const whoAsks = remembered(async () => {
  const { name, permissions } = await get('/v1/token')
  claimant.name = ['page', name].filter(Boolean).join(':').slice(0, MAX_CLAIMANT)
  grants = permissions.map((text) => {
    const [words, ...pattern] = text.split(':')
    return { words: words.split(','), pattern: pattern.join(':') }
  })
  return { name, permissions }
}, TIME_MS)

// The patterns of the queues for which the token has a right.
export const allowed = (right) =>
  grants.filter(({ words }) => words.includes(right) || words.includes('all')).map(({ pattern }) => pattern)
export const seen = () => allowed('read') // what a screen shows is true of these
export const seesAll = () => seen().includes('*')

// What is missing for a press: '' or a right as the tokens file has it. needs: 'delete:/mail/err insert:/mail'.
export function missing(needs) {
  const lacks = (need) => {
    const [right, ...queue] = need.split(':')
    return !grants.some(({ words, pattern }) =>
      (words.includes(right) || words.includes('all')) && matches(pattern, queue.join(':')))
  }
  return needs.split(' ').filter((need) => need && lacks(need)).join(' and ')
}

// How many voting nodes may fail now without work having to wait; below 0 it waits already.
function spare({ members: all, leader }) {
  const voters = all.filter(({ role }) => role !== 'learner')
  const well = voters.filter(({ role, lag, disk_stalled: isStalled }) => role !== 'lost' && lag <= MAX_LAG && !isStalled).length
  return leader ? Math.min(well, voters.length) - (Math.floor(voters.length / 2) + 1) : -1
}

// What the failure of a node would do. If something is wrong with a node, the problems say that.
export function bears(cluster, problems) {
  const { backend, leader, members: all, shard } = cluster
  const left = spare(cluster)
  if (left < 0 || problems.some(({ queue, severity }) => !queue || severity === 'critical')) return ''
  if (backend === 'postgres') return 'PostgreSQL has every task.'
  if (backend === 'memory') return 'Tasks are in memory, and gone when the node stops.'
  if (all.length === 1 && shard) return `The tasks of the shard ${shard} are on the disk of ${leader}, its only node.`
  if (all.length === 1) return `All tasks are on the disk of ${leader}, the only node.`
  const where = shard ? ` in the shard ${shard}` : ''
  return left ? `Work goes on${where} if ${left === 1 ? 'one node fails' : `${left} nodes fail`}.` : `If one node fails, work stops${where}.`
}
