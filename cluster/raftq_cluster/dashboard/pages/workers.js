// Workers: running tasks, idle workers, expired leases, and queues without a worker.
import { html } from '../lib/html.js'
import { ago, exact, formatDuration, tasks, parseWorker, placeOf } from '../lib/format.js'
import { icon } from '../lib/icons.js'
import { empty, pageHeader, section, table } from '../lib/components.js'
import { read } from '../lib/api.js'
import { cached, isServed, missing, now, queues, workers } from '../lib/cluster.js'
import { appOf } from '../lib/model.js'
import { follow } from '../lib/events.js'
import { queuePage, taskPage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'

const MAX_QUEUES = 50
const MAX_LISTED = 1000 // tasks of a queue
const MAX_ROWS = 50
const MAX_SHOWN = 3
const POOLS_MS = 10_000
const RECENT_MS = 600_000
const IDLE_MS = 65_000 // an idle worker polls every minute

const COLUMNS = [['Worker'], ['Running', 'n'], ['Current tasks'], ['Queues', 'wide']]

const more = (all) => all.length > MAX_SHOWN && html`and ${exact(all.length - MAX_SHOWN)} more`

const job = (task) => html`
  <li><a class="id" href="${taskPage(task.id)}">${task.id}</a> <span>${task.queue.split('/').at(-1)}</span>
    ${task.claimed_at && html`<span class="note">running for ${formatDuration(now() - task.claimed_at)}</span>`}</li>`

// The pool of each function, from the records that workers store: the counts of an empty queue do not have it.
const poolsByQueue = cached(async () => {
  const apps = new Set((await workers()).flatMap(({ queues: names, ended_at: end }) => (end ? [] : names.map(appOf))))
  const namespaces = [...apps].map((app) => `${app}/raftq-functions`)
    .filter((namespace) => !missing(`read:${namespace}`)).slice(0, MAX_QUEUES)
  const found = await Promise.all(namespaces.map((namespace) => read('/v1/docs', { namespace, limit: MAX_LISTED })))
  return new Map(found.flatMap(({ docs }) => docs)
    .map((doc) => [`${appOf(doc.namespace)}/${doc.key}`, doc.value?.pool]))
}, POOLS_MS)

function workerName(name, node, pools = []) {
  const { host, process, release } = parseWorker(name)
  const more = [
    pools.length && `pool ${pools.join(' and ')}`, release && `release ${release}`,
    process && `pid ${process}`, node && `via ${node}`,
  ]
  return html`<b title="${name}">${host}</b> <span class="note">${more.filter(Boolean).join(', ')}</span>`
}

const row = ({ name, node, claimed, lost, from, pools }) => {
  const mark = lost.length ? 'warning' : claimed.length ? 'running' : 'waiting'
  return html`
    <tr>
      <td class="name">
        <span class="state ${mark}">${icon(mark)}<span>${workerName(name, node, pools)}</span></span>
      </td>
      <td class="n slots ${!claimed.length && 'none'}">${exact(claimed.length)}</td>
      <td class="fill current-tasks">
        ${lost.length > 0
          && html`<p class="warning-text">${icon('warning')}${tasks(lost.length)} returned after lease expiry,
          most recently ${ago(lost.at(-1).at, now())}</p>`}
        ${claimed.length > 0
          ? html`<ul>${claimed.slice(0, MAX_SHOWN).map(job)}<li class="note">${more(claimed)}</li></ul>`
          : !lost.length && html`<p class="note">idle</p>`}
      </td>
      <td class="name wide">${from.slice(0, MAX_SHOWN).map((queue) => html`
        <p><a href="${queuePage(queue)}">${queue}</a></p>`)}<p class="note">${more(from)}</p></td>
    </tr>`
}

const endedRow = ({ name, ended_at: end, queues: from }) => html`
  <tr>
    <td class="fill name">${workerName(name)}</td>
    <td class="n">${ago(end, now())}</td>
    <td class="name wide">${from.slice(0, MAX_SHOWN).join(', ')} ${more(from)}</td>
  </tr>`

// A worker that has only lost its leases may be idle or dead.
function idleness(idle, busy, all) {
  if (busy === all) return all === 1 ? 'The worker is busy.' : 'All workers are busy.'
  if (all === 1 || !idle) return idle > 0 && 'The worker is idle.'
  return `${exact(idle)} of ${exact(all)} workers ${idle === 1 ? 'is' : 'are'} idle.`
}

class Workers extends Page {
  isPolled = true
  next = follow({ kind: 'expired' })
  needsQueues = true
  expired = []

  async recentlyExpired() {
    const events = [...this.expired, ...await this.next()]
    this.expired = events.filter(({ at }) => now() - at < RECENT_MS)
    return this.expired
  }

  async load() {
    const list = await queues()
    const busy = list.filter(({ running }) => running).sort((a, b) => b.running - a.running).slice(0, MAX_QUEUES)
    const query = { state: 'claimed', limit: MAX_LISTED, omit_values: true }
    const [found, expired, known, pools] = await Promise.all([
      Promise.all(busy.map(({ name }) => read('/v1/tasks', { queue: name, ...query }))),
      this.recentlyExpired(),
      workers(),
      poolsByQueue(),
    ])
    const longestFirst = found.flatMap((response) => response.tasks)
      .sort((a, b) => (a.claimed_at ?? now()) - (b.claimed_at ?? now()))
    const claimed = Map.groupBy(longestFirst, ({ claimant }) => claimant)
    const lost = Map.groupBy(expired, ({ by }) => by)
    const byName = new Map(known.map((worker) => [worker.name, worker]))
    const waiting = [...byName.values()]
      .filter(({ last_seen_at: at, ended_at: end }) => !end && now() - at < IDLE_MS).map(({ name }) => name)
    const isGone = (name) => byName.get(name)?.ended_at
    const all = [...new Set([...lost.keys(), ...claimed.keys(), ...waiting])]
      .filter((name) => !isGone(name)).map((name) => ({
        name,
        node: byName.get(name)?.node,
        pools: [...new Set(byName.get(name)?.queues.map((queue) => pools.get(queue)))].filter(Boolean),
        claimed: claimed.get(name) ?? [],
        lost: lost.get(name) ?? [],
        from: byName.get(name)?.queues ?? [...new Set(claimed.get(name)?.map(({ queue }) => queue))],
      }))
    // A worker that died while busy has not deregistered.
    const present = known.filter(({ name }) => waiting.includes(name) || claimed.has(name))
    const unserved = list.filter(({ name, waiting: n, running, paused }) =>
      n && !running && !paused && !isServed(present, name))
    const ended = known.filter(({ ended_at: end }) => end).sort((a, b) => b.ended_at - a.ended_at)
    return { unserved, ended, all: all.sort((a, b) => b.lost.length - a.lost.length
      || b.claimed.length - a.claimed.length || (a.name < b.name ? -1 : 1)) }
  }

  view({ all, unserved, ended }) {
    const running = all.reduce((sum, { claimed }) => sum + claimed.length, 0)
    const withExpired = all.filter(({ lost }) => lost.length).map(({ name }) => name)
    const idle = all.filter(({ claimed, lost }) => !claimed.length && !lost.length).length
    const message = [
      html`<b>${all.length
        ? `${exact(all.length)} ${all.length === 1 ? 'worker' : 'workers'}, ${tasks(running)} running`
        : 'No workers'}.</b>`,
      withExpired.length > 0 && `Leases expired on ${
        withExpired.length === 1 ? placeOf(withExpired[0]) : `${withExpired.length} workers`
      }, and the tasks were returned to their queues.`,
      unserved.length > 0 && html`<b>${tasks(unserved.reduce((sum, each) => sum + each.waiting, 0))}</b> in queues that
        no worker serves: ${unserved.slice(0, MAX_SHOWN).map(({ name }) => name).join(', ')}${
          unserved.length > MAX_SHOWN && ' '}${more(unserved)}.`,
      all.length > 0 && idleness(idle, all.filter(({ claimed }) => claimed.length).length, all.length),
    ].filter(Boolean)
    return html`
      ${pageHeader({ title: 'Workers', message: message.map((each) => html`${each} `) })}
      ${all.length > 0 ? table('workers', COLUMNS, all.slice(0, MAX_ROWS).map(row)) : gettingStarted}
      ${all.length > MAX_ROWS && html`<p class="note foot">${MAX_ROWS} of ${exact(all.length)}</p>`}
      ${ended.length > 0 && section('Stopped in the last 24 hours', '', html`
        ${table('ended', [['Worker'], ['Stopped', 'n'], ['Queues', 'wide']],
          ended.slice(0, MAX_ROWS).map(endedRow))}`)}`
  }
}

const gettingStarted = empty('Start a worker',
  'A worker runs the jobs of a Python module, or with --exec a command for each task.',
  html`<rq-command line="raftq work MODULE"></rq-command>`)

customElements.define('rq-workers', Workers)
