// Queue: throughput, latency, tasks, settings and actions. A shared limit or a budget has a shorter form of it.
import { html } from '../lib/html.js'
import {
  ago, count, exact, exactDuration, formatDuration, formatElapsed, line, parseError, shellQuote, tasks, valuePreview,
  waiting, placeOf,
} from '../lib/format.js'
import { state } from '../lib/icons.js'
import { button, empty, groupFilter, inGroup, pageHeader, pager, table, waitReason } from '../lib/components.js'
import { requeueTasks } from '../lib/actions/bulk.js'
import {
  addTask, changeGroup, editSettings, ownSettings, pauseQueue, resumeQueue, settingsFor,
} from '../lib/actions/queue-actions.js'
import '../lib/charts/chart.js'
import { get, read, SHORT_VALUES } from '../lib/api.js'
import { series as seriesOf } from '../lib/charts/series.js'
import { now, queueOf } from '../lib/cluster.js'
import { requeuePermissions } from '../lib/failures.js'
import { changesOf } from '../lib/events.js'
import { bottlenecksOf, bottleneckTable, budgetList, budgetsOf, throughput } from '../lib/limits.js'
import { baseQueue, deadLetterQueue, resultQueue, settingOf } from '../lib/model.js'
import { exactFirst } from '../lib/matching.js'
import { eventsPage, failedPage, queuePage, taskPage, workflowsPage } from '../lib/navigation/routes.js'
import { listWorkflows, workflowTable } from '../lib/workflows/workflow-list.js'
import { topicIfAny, topicSection, topicSummary } from '../lib/topics.js'
import { Page } from '../lib/page.js'

const ROWS = 50
const MAX_SORTED = 10_000 // tasks that a node sorts in one step
const GROUPS = 10
const FIRST = '0' // the cursor of the first page
const MAX_TEXT = 256 // characters that a node searches for
const MAX_KEY_BYTES = 256

const first = (text) => {
  const { type, message } = parseError(text)
  return html`${type && html`<b>${type}:</b>`} ${message}`
}

const due = ({ at }) => [formatDuration(at - now())]

const lastModified = (task) => [ago(task.modified, now())]

const outcome = (task) => [`${task.state} ${ago(task.modified, now())}`]

// For each state: its query, and its columns besides id and value. A rare state has a tab only while it has tasks.
const STATES = {
  waiting: {
    of: (queue) => ({ queue, state: 'ready' }),
    columns: ['Waiting for'],
    cells: (task) => [formatDuration(now() - task.at)],
  },
  running: {
    of: (queue) => ({ queue, state: 'claimed' }),
    columns: ['Worker', 'Running for'],
    cells: (task) => [placeOf(task.claimant), task.claimed_at ? formatDuration(now() - task.claimed_at) : '–'],
  },
  suspended: { of: (queue) => ({ queue, state: 'suspended' }), isRare: true }, // listed as workflows, with their status
  scheduled: { of: (queue) => ({ queue, state: 'scheduled' }), columns: ['Due in'], cells: due },
  retrying: { of: (queue) => ({ queue, state: 'retrying' }), columns: ['Next attempt in'], cells: due, isRare: true },
  blocked: {
    of: (queue) => ({ queue, state: 'blocked' }),
    columns: ['Dependencies'],
    cells: ({ after }) => [exact(after.length)],
    isRare: true,
  },
  failed: { of: (queue) => ({ queue: deadLetterQueue(queue) }), columns: ['Failed'], cells: lastModified },
  ended: { of: (queue) => ({ queue: resultQueue(queue) }), columns: ['Outcome'], cells: outcome },
}

// These two tabs show where tasks are stored. A failed child of a workflow is kept, and not dead-lettered.
const labelOf = (tab) => ({ failed: 'dead-lettered', ended: 'kept' }[tab] ?? tab)

// Tasks in the order of insertion. A response can be empty without being the last one. -> { list, next }
async function pageAt(cursor, query) {
  const list = []
  let next = cursor
  while (next && list.length < ROWS) {
    const page = await read('/v1/tasks',
      { ...query, ...SHORT_VALUES, limit: ROWS - list.length, cursor: next }, { isExact: true })
    list.push(...page.tasks)
    next = page.next
  }
  return { list, next }
}

// The tasks of a tab that have exactly this key. The node finds a key under the base queue, wherever its task is.
async function withKey({ queue, state, group }, key) {
  if (new TextEncoder().encode(key).length > MAX_KEY_BYTES) return { list: [] }
  const page = await read('/v1/tasks', { queue: baseQueue(queue), state, key, ...SHORT_VALUES }, { isExact: true })
  return { list: page.tasks.filter((task) => task.queue === queue && (!group || task.group === group)) }
}

// The first tasks that have the search text, as `raftq jobs --text` or `--err` would find it. -> { list }
async function search(of, query) {
  const text = query.slice(0, MAX_TEXT)
  const pages = await Promise.all(
    [withKey(of, query), pageAt(FIRST, { ...of, text }), pageAt(FIRST, { ...of, err: text })])
  const found = exactFirst(pages.flatMap(({ list }) => list), query, ({ id, key }) => [id, key ?? ''])
  return { list: [...new Map(found.map((task) => [task.id, task])).values()].slice(0, ROWS) }
}

// How many tasks are stored in the same queue as those of a tab.
const storedWith = (tab, stats) => Object.keys(STATES)
  .filter((each) => STATES[each].of(stats.name).queue === STATES[tab].of(stats.name).queue)
  .reduce((sum, each) => sum + (stats[each] ?? 0), 0)

// Why the queue's first task is waiting, for a queue without ready tasks.
async function reasonIn(queue) {
  const { tasks: [first] } = await read('/v1/tasks', { queue, limit: 1, omit_values: true })
  try {
    return first && await read(`/v1/tasks/${encodeURIComponent(first.id)}/reason`)
  } catch (error) {
    if (error.code !== 'task_not_found') throw error // it has just ended
    return null
  }
}

const progressNote = ({ job_header: header }) => header?.progress !== undefined && header.progress !== null
  && html`<p class="note clip">Progress: <code>${valuePreview({ value: header.progress })}</code></p>`

const row = (cells, isFailed) => (task) => html`
  <tr>
    <td><a class="row-link id" href="${taskPage(task.id)}">${task.id}</a>
      ${['key', 'group']
        .map((name) => task[name] && html`<p class="note">${name} <span class="id">${task[name]}</span></p>`)}
      <p class="under note clip">${isFailed ? first(task.err) : html`<code>${valuePreview(task)}</code>`}</p>
      <div class="under">${progressNote(task)}</div></td>
    <td class="wide clip fill">${isFailed ? first(task.err) : html`<code>${valuePreview(task)}</code>${
      task.err && html`<p class="note">Last error: ${first(task.err)}</p>`}`}${progressNote(task)}</td>
    ${cells(task).map((cell, n, all) => html`<td class="${n === all.length - 1 ? 'n' : 'wide'}">${cell}</td>`)}
  </tr>`

const FORMATTERS = {
  duration: exactDuration, retention: (ms) => (ms ? exactDuration(ms) : 'off'),
  count: exact, switch: (is) => (is ? 'yes' : 'no'),
}

const PERCENTILES = ['p50', 'p95', 'p99']
const timings = ({ waited_ms: waited, ran_ms: ran, mean_batch_size: batchSize }) => html`
  <section class="timings" aria-label="Timings">
    <header><h2>Timings</h2><span class="note">last hour</span></header>
    ${table('plain', [['Tasks', 'sr-only'], ...PERCENTILES.map((title) => [title, 'n'])],
      [['Wait time', waited], ['Run time', ran]].map(([what, times]) => times && html`
        <tr><td class="none">${what}</td>${PERCENTILES.map((name) =>
          html`<td class="n">${formatElapsed(times[name])}</td>`)}</tr>`))}
    ${batchSize
      && html`<p class="note foot">Mean batch size: <b>${exact(batchSize)}</b>. Filling counts as wait time.</p>`}
  </section>`

const planOf = ({ max_running: slots, rate }) => [slots && `${exact(slots)} running`, rate].filter(Boolean).join(', ')

const topGroups = (groups, { name: queue, plans }) => html`
  <section class="timings" aria-label="Groups">
    <header><h2>Groups</h2><span class="note">most retries, largest backlogs</span></header>
    ${table('plain', [['Group'], ['Waiting', 'n'], ['Running', 'n'], ['Retrying', 'n'], ['Oldest', 'n']],
      groups.map(({ name, ready, running, retrying, oldest_ready_at: oldest, reason, ...plan }) => html`
        <tr><td><span class="id">${name || '(none)'}</span></td>
          <td class="n">${count(ready)}</td><td class="n">${count(running)}</td><td class="n">${count(retrying)}</td>
          <td class="n">${oldest ? formatDuration(now() - oldest) : '–'}</td></tr>
        ${(planOf(plan) || reason) && html`<tr><td class="remarks" colspan="5">
          ${planOf(plan) && html`<p class="note">Plan: ${planOf(plan)}</p>`}${
            reason && html`<p class="note">${reason}</p>`}</td></tr>`}`))}
    ${plans > groups.filter(planOf).length
      && html`<p class="note foot">Groups with a plan: ${exact(plans)}. To see more:
      <code>${line('raftq jobs', [queue], '--by-group')}</code></p>`}
  </section>`

const DONE = { configured: 'changed', paused: 'paused', resumed: 'resumed' }
const changed = ({ kind, queue, by, at }, name) => html`
  ${queue === name ? 'Last' : `${queue} was last`} ${DONE[kind]} ${by && html`by <b>${by}</b>,`} ${ago(at, now())}`

const settingText = ({ name, kind }, value) => (['uses', 'budgets'].includes(name)
  ? [value].flat().map((each) => html`<a href="${queuePage(each)}">${each}</a> `)
  : (FORMATTERS[kind] ?? String)(value))

function settingList(name, settings, order) {
  const own = ownSettings(name, settings)
  return html`<dl class="details">${settingsFor(name, own).map((setting) => {
    const found = settingOf(name, setting.name, own.shared ? [own] : settings) // a limit inherits nothing
    return (found || (setting.name === 'order' && !!order)) && html`
      <dt title="${setting.effect}">${setting.title}</dt>
      <dd>${settingText(setting, found?.value ?? order)}
      ${found && found.from !== name && html`<small>from ${found.from}</small>`}</dd>`
  })}</dl>`
}

class Queue extends Page {
  query = ''
  name = baseQueue(this.params.get('name') ?? '')
  cursor = this.params.get('cursor') || undefined
  failures = { queue: deadLetterQueue(this.name), origin: this.name }
  actions = {
    requeue: () => requeueTasks([this.deadLetters]),
    pause: () => pauseQueue(this.data.stats, this.data.why?.members),
    resume: () => resumeQueue(this.name),
    pauseGroup: () => changeGroup('pause', this.name, this.group),
    resumeGroup: () => changeGroup('resume', this.name, this.group),
    add: () => addTask(this.name, this.data.list[0]?.value ?? this.data.list[0]?.arguments ?? {}, this.data.topic),
    editSettings: () => editSettings(this.name, this.data.settings),
  }

  // A search has no filter in a bulk action, so it selects the tasks that it shows, as they were then.
  get deadLetters() {
    const { query, list } = this.data
    const all = { queue: this.failures.queue, group: this.group }
    if (!query) return all
    const before = Math.max(...list.map(({ modified }) => modified))
    return { ...all, ids: list.map(({ id }) => id), before, search: query }
  }

  // A snooze ends by itself, so what it holds can be both resumed and paused.
  pauseButtons(isPaused, isSnoozed) {
    const requires = `admin:${this.name}`
    return [
      (isPaused || isSnoozed) && button('resume', 'Resume', { key: isPaused && 'p', requires }),
      !isPaused && button('pause', 'Pause', { key: 'p', requires }),
    ]
  }

  onSearch(_lowerCase, query) {
    this.query = query
    this.refresh()
  }

  urlOfGroup(group) { return queuePage(this.name, this.tab, group) }

  // A page with a cursor makes the node sort the whole queue, at each refresh. So a long queue opens without one, and
  // `next` then leads to the first page in the order of insertion. -> { list, next }
  async loadTasks(stats) {
    const { name, tab, group, cursor, query } = this
    if (tab === 'suspended') {
      const { workflows, next } = await listWorkflows({ workflow: name, state: tab, group, cursor }, ROWS)
      return { list: workflows, next }
    }
    const of = { ...STATES[tab].of(name), group }
    if (query) return search(of, query)
    const hasPages = stats[tab] > ROWS
    if (cursor || group || (hasPages && storedWith(tab, stats) <= MAX_SORTED)) return pageAt(cursor ?? FIRST, of)
    const page = await read('/v1/tasks', { ...of, ...SHORT_VALUES, limit: ROWS }, { isExact: true })
    return { list: page.tasks, next: hasPages && FIRST }
  }

  async load() {
    const { name } = this
    const { stats, settings } = await queueOf(name)
    const [why] = await bottlenecksOf([name])
    if (name && why?.shared) return this.loadLimit(why, settings)
    const hasGrown = !this.isCached && stats.waiting > this.data?.stats.waiting
    const states = Object.keys(STATES)
    const named = states.find((each) => each === this.params.get('state'))
    this.tab ??= named ?? states.find((each) => stats[each]) ?? 'waiting' // and it stays open
    const { tab, query } = this
    const [{ list, next }, series, durations, changes, reason, { groups }, topic, budgets] = await Promise.all([
      this.loadTasks(stats),
      seriesOf(name),
      get('/v1/durations', { exact: name }),
      changesOf(name),
      !stats.waiting && stats.blocked ? reasonIn(name) : null,
      read('/v1/groups', { queue: name, limit: GROUPS }),
      topicIfAny(name),
      why?.uses ? bottlenecksOf([why.uses]).then(([limit]) => budgetsOf(limit)) : [],
    ])
    return {
      stats, hasGrown, tab, query, list, next, reason, why, groups, budgets, settings, series, topic,
      durations: durations.queues[0], change: changes.at(-1),
    }
  }

  async loadLimit(why, settings) {
    const members = why.members.length ? await bottlenecksOf(why.members) : []
    const budgets = await budgetsOf(why)
    const stats = { name: this.name, waiting: why.ready, running: why.running }
    return { why, members, budgets, settings, stats }
  }

  limitView({ why, members, budgets, settings }) {
    const { name } = this
    const [user, kind, setting] = why.budget ? ['Limit', 'budget', 'Budgets'] : ['Queue', 'limit', 'Uses']
    const requires = `admin:${name}`
    const hold = why.holds[name]
    return html`
      ${pageHeader({
        breadcrumb: html`<a href="queues.html">Queues</a>`,
        title: name,
        message: html`${why.budget ? html`Budget: <b>${why.budget.text}</b>. Tasks:` : 'Shared limit:'}
          <b>${count(why.running)} running, ${count(why.ready)} waiting</b>.
          ${throughput(why)} Why not faster: ${waitReason(why)}`,
        actions: [
          !why.budget && this.pauseButtons(hold === 'paused', hold === 'snoozed'),
          button('editSettings', 'Settings', { requires }),
        ],
      })}
      <div class="two">
        <section class="section" aria-label="${user}s">${members.length
          ? bottleneckTable(user, members)
          : empty(`No ${user.toLowerCase()} that you may read uses this ${kind}`,
            `A ${user.toLowerCase()} joins it with its setting “${setting}”.`)}
          ${budgets.length > 0 && html`<div class="foot">${bottleneckTable('Budget', budgets)}</div>`}
        </section>
        <aside class="section" aria-label="Settings">
          <h2>Settings</h2>
          ${settingList(name, settings)}
          <h3>CLI equivalent</h3>
          <rq-command line="${line('raftq why', [name])}"></rq-command>
        </aside>
      </div>`
  }

  view(data) { return data.why?.shared ? this.limitView(data) : this.queueView(data) }

  queueView({ stats, hasGrown, tab, query, list, next, reason, why, series, topic, ...side }) {
    const { name, group, cursor } = this
    const { of, columns, cells } = STATES[tab]
    const requires = `admin:${name}`
    const hasGroups = group || side.groups.some((each) => each.name) || list.some((each) => each.group)
    const tabs = Object.keys(STATES).filter((each) => !STATES[each].isRare || stats[each] || each === tab)
    return html`
      ${pageHeader({
        breadcrumb: html`<a href="queues.html">Queues</a>`,
        title: name,
        message: html`${topic && topicSummary(topic)}
          ${(!topic || stats.paused || stats.waiting > 0) && summary(stats, series, reason ?? why, hasGrown)}`,
        actions: [
          tab === 'failed' && (query ? list.length : stats.failed) > 0 &&
            button('requeue', `Requeue ${query ? `${list.length} shown` : (group && 'group') || exact(stats.failed)}`,
              { key: 'r', kind: 'primary', requires: requeuePermissions(this.failures) }),
          group && [
            button('pauseGroup', 'Pause group', { requires }), button('resumeGroup', 'Resume group', { requires }),
          ],
          !group && this.pauseButtons(stats.paused, !!stats.snoozedUntil),
          button('add', 'Add task', { requires: `insert:${name}` }),
          button('editSettings', 'Settings', { requires }),
          html`<a class="button" href="${eventsPage(name)}">Events</a>`,
        ],
      })}
      <div>${topic && topicSection(topic)}</div>
      <rq-chart></rq-chart>
      <div>${group && html`<p class="note foot">The summary, the chart and the timings cover all groups.</p>`}</div>
      <div class="two">
        <section class="section" aria-label="Tasks">
          <nav class="segmented states" aria-label="State">${tabs.map((each) => html`
            <a href="${queuePage(name, each, group)}" ${each === tab && html`aria-current="true"`}>
              ${state(each, labelOf(each))} ${!group && html`<b>${count(stats[each])}</b>`}</a>`)}
          </nav>
          <div>${(hasGroups || query || stats[tab] > ROWS)
            && groupFilter(group, tab !== 'suspended' && 'ID, key, value or error')}</div>
          ${list.length === 0
            ? empty(`No ${cursor && !query ? 'more ' : ''}${labelOf(tab)} tasks${inGroup(group)}${
              query && ` match “${query}”`}`, 'Select another state.')
            : html`
            ${tab === 'suspended'
              ? workflowTable(list)
              : table('tasks', [['Task'], [tab === 'failed' ? 'Error' : 'Value', 'wide'],
                ...columns.map((title, n) => [title, n === columns.length - 1 ? 'n' : 'wide'])],
                list.map(row(cells, tab === 'failed')))}
            <p class="note foot">${group
              ? tasks(list.length) + inGroup(group)
              : `${exact(list.length)} of ${tasks(Math.max(stats[tab], list.length))}`}${
              query && list.length === ROWS && '; more may match'}.
              ${tab === 'failed' && html`<a href="${failedPage({ group })}">Group by error</a>`}
              ${stats.kind === 'workflow'
                && html`<a href="${workflowsPage({ workflow: name, group })}">Search its workflows</a>`}</p>`}
          ${next === FIRST
            ? html`<p class="foot"><a class="button"
              href="${queuePage(name, tab, group, FIRST)}">All tasks, oldest first</a></p>`
            : !query && pager(next, { state: tab })}
        </section>
        ${this.aside(stats, why, of(name).queue, side)}
      </div>`
  }

  aside(stats, why, listed, { groups, budgets, settings, durations, change }) {
    const { name, group } = this
    return html`
      <aside class="section" aria-label="Timings and settings">
        ${groups.some((group) => group.name || planOf(group)) && topGroups(groups, stats)}
        ${durations && timings(durations)}
        <h2>Settings</h2>
        ${settingList(name, settings, why?.order || stats.order)}
        ${!!why?.retries && html`<p class="note foot">Retry policy: ${why.retries}.</p>`}
        ${change && html`<p class="note foot">${changed(change, name)}</p>`}
        ${budgets.length > 0 && budgetList(budgets)}
        <h3>CLI equivalent</h3>
        <rq-command line="${group
          ? line('raftq jobs', [name], `--group ${shellQuote(group)}`)
          : line('raftq task list', [listed])}"></rq-command>
      </aside>`
  }

  afterRender() {
    if (this.data.series) this.querySelector('rq-chart').series = this.data.series
  }
}

// hasGrown: whether more tasks wait than at the previous refresh. The last minute's sums alone would also call a
// backlog growing while workers drain a batch.
function summary(stats, series, reason, hasGrown) {
  if (stats.paused) return html`${state('paused')} ${waiting(stats.waiting)} until the queue is resumed.`
  if (reason?.code === 'after') return html`No task is ready: ${waitReason(reason)}`
  if (!stats.waiting) {
    return html`No backlog. ${['retrying', 'failed'].filter((each) => stats[each])
      .map((each) => `${tasks(stats[each])} ${labelOf(each)}.`).join(' ')}`
  }
  const latency = formatDuration(now() - stats.oldest)
  const waits = html`${reason && throughput(reason)} The oldest task has waited <b>${latency}</b>${
    reason ? html`: ${waitReason(reason)}` : '.'}`
  if (stats.claimable < stats.waiting) {
    return html`Free workers could start <b>${count(stats.claimable)} of ${
      count(stats.waiting)}</b> waiting tasks. ${waits}`
  }
  const recent = (values) => values.slice(-60_000 / series.step).reduce((sum, n) => sum + n, 0)
  const [added, done, failed] = [series.inserted, series.done, series.failed].map(recent)
  const fail = failed > 0 && `, ${count(failed)} failed`
  const ended = html`${count(done)} completed${fail} per minute.`
  return hasGrown && added > 1.1 * (done + failed)
    ? html`Backlog is growing: <b>${count(added)} inserted, ${ended}</b> ${waits}`
    : waits
}

customElements.define('rq-queue', Queue)
