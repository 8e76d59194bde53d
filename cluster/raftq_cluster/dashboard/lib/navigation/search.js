// What the command palette finds, and in which order. An entry has `names` to match, and a `page` or a `button`.
import { html } from '../html.js'
import { queue } from '../icons.js'
import { ApiError, get, read } from '../api.js'
import { queueList, queues } from '../cluster.js'
import { exactFirst } from '../matching.js'
import {
  historyPage, isHeaderFilter, PAGES, queuePage, schedulePage, taskPage, tracePage, workflowsPage,
} from './routes.js'
import { listWorkflows, workflowPage } from '../workflows/workflow-list.js'

const MAX_FOUND = 12
const MAX_WORKFLOWS = 5
const MAX_OF_GROUP = 100 // the newest workflows of a group, among which the live ones are looked for
const MAX_SCHEDULES = 1000
// The ids that the Python client and the nodes generate, and those of their children.
const GENERATED_ID = /^([0-9a-f]{20}|[0-9a-z]{12}[0-9a-f]{19,})[\d.]*$/
const GROUP_NAME = /^\S{1,64}$/

const entry = (mark, name, target) => ({ mark, names: [name], shown: name, ...target })
const named = (mark, name, kind, page = queuePage(name)) =>
  entry(mark, name, { page, shown: html`${queue(name)} <small>${kind}</small>` })
const workflowEntry = (workflow) => entry(workflow.state, workflow.key, {
  page: workflowPage(workflow),
  shown: html`<b>${workflow.key || workflow.id}</b> <small>${workflow.workflow}: ${workflow.status}</small>`,
})

const commands = () => [
  ...PAGES.map(({ name, title, key, page }) => entry(name, title, { page, key: `g ${key}` })),
  entry('right', 'Topics', { page: 'topics.html' }),
  entry('right', 'Permissions', { page: 'token.html' }),
  ...[...document.querySelectorAll('main .head .actions > button:enabled')].map((button) =>
    entry('right', button.textContent.trim(), { button, key: button.dataset.key })),
]

// Each lists all its names. If that list `isCut`, it is asked again for the `name` that was typed.
// A topic or a limit can have a queue's page, and then replaces that queue's entry.
const LISTS = [
  async (name) => {
    const list = name ? (await read('/v1/job-counts', { exact: name })).functions : await queues()
    return { entries: list.map((each) => named('queues', each.name)), isCut: queueList.isTruncated }
  },
  async () => ({
    entries: (await read('/v1/settings')).settings.filter(({ shared }) => shared)
      .map(({ pattern, unit }) => named('queues', pattern, unit ? 'budget' : 'shared limit')),
  }),
  async (path) => {
    const { topics, more } = await get('/v1/topics', { path })
    // A token that may read only a subscriber gets no backlog, and cannot open the topic's page.
    const pageOf = ({ name, backlog }) => (backlog === undefined ? `topics.html#${name}` : queuePage(name))
    return { entries: topics.map((topic) => named('events', topic.name, 'topic', pageOf(topic))), isCut: more }
  },
  async (name) => {
    const query = { [name?.startsWith('/') ? 'path' : 'key']: name, limit: MAX_SCHEDULES }
    const { schedules, next } = await get('/v1/schedules', query)
    const entryOf = (each) =>
      ({ ...named('schedules', each.queue, `schedule ${each.key}`, schedulePage(each)), names: [each.queue, each.key] })
    return { entries: schedules.map(entryOf), isCut: !!next }
  },
]

// The search is useful without one of its parts. `invalid` means that nothing of that kind can have the name.
const orNothing = (request) => request.catch((error) => {
  if (!(error instanceof ApiError)) throw error
  return { hasFailed: error.code !== 'invalid' }
})

export const loadLists = () => Promise.all(LISTS.map((list) => orNothing(list())))

// A longer key is probably another customer's, so it is among the `others`, which are never preselected.
async function byKey(wanted) {
  const { workflows, next } = await listWorkflows({ key_prefix: wanted }, MAX_WORKFLOWS)
  const all = entry('workflows', `All workflows whose key starts with ${wanted}`,
    { page: workflowsPage({ key_prefix: wanted }) })
  return {
    entries: workflows.filter(({ key }) => key === wanted).map(workflowEntry),
    others: [...workflows.filter(({ key }) => key !== wanted).map(workflowEntry), ...next ? [all] : []],
    hasMore: !!next,
  }
}

async function byGroup(group) {
  const { workflows, next } = await get('/v1/workflows', { group, top_level: true, limit: MAX_OF_GROUP })
  if (!workflows.length) return {}
  const live = workflows.filter(({ ended }) => !ended)
  const all = entry('workflows', `All workflows of the group ${group}`, { page: workflowsPage({ group }) })
  return {
    entries: [all, ...live.slice(0, MAX_WORKFLOWS).map(workflowEntry)].map((each) => ({ ...each, names: [group] })),
    hasMore: !!next || live.length > MAX_WORKFLOWS,
  }
}

// What only the node can find. lists: from loadLists().
export const lookUp = (wanted, lists) => Promise.all([
  ...LISTS.filter((_, n) => lists[n].isCut).map((list) => list(wanted)),
  byKey(wanted),
  ...GROUP_NAME.test(wanted) ? [byGroup(wanted)] : [],
].map(orNothing))

function furtherSearches(wanted) {
  const task = !/\s/.test(wanted) && entry('right', `Go to task ${wanted}`, { page: taskPage(wanted) })
  const jobs = entry('history', `Search the job history for ${wanted}`, { page: historyPage({ text: wanted }) })
  const traced = entry('history', `Find jobs with the header ${wanted}`, { page: tracePage({ header: wanted }) })
  return [isHeaderFilter(wanted) && traced, ...GENERATED_ID.test(wanted) ? [task, jobs] : [jobs, task]].filter(Boolean)
}

export const targetOf = (hit) => hit.page ?? hit.button

function noteOf(parts, hasMore) {
  if (parts.some(({ hasFailed }) => hasFailed)) return 'Results may be missing: a part of the search has failed.'
  if (hasMore || parts.some((part) => part.hasMore)) return 'There are more results than are shown.'
  return parts.some(({ isCut }) => isCut) ? 'There may be more results than are shown.' : ''
}

// parts: from loadLists() and lookUp(). -> { hits, note }
export function results(wanted, parts) {
  const words = wanted.toLowerCase().split(/\s+/)
  const matching = [...commands(), ...parts.flatMap(({ entries = [] }) => entries)]
    .filter(({ names }) => words.every((word) => names.join(' ').toLowerCase().includes(word)))
  const unique = [...new Map(matching.map((hit) => [targetOf(hit), hit])).values()]
  const hits = exactFirst(unique, wanted, ({ names }) => names).slice(0, MAX_FOUND)
  if (!wanted) return { hits, note: '' }
  return {
    hits: [...hits, ...furtherSearches(wanted), ...parts.flatMap(({ others = [] }) => others)],
    note: noteOf(parts, unique.length > MAX_FOUND),
  }
}
