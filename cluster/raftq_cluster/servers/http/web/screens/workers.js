// Workers: who is busy with what, who waits for tasks, who lost some, and which queues have nobody.
import { html } from '../parts/html.js'
import { ago, exact, span, tasks } from '../parts/format.js'
import { icon } from '../parts/marks.js'
import { empty, head, section, table } from '../parts/page.js'
import { read } from '../parts/api.js'
import { isServed, now, queues, workers } from '../parts/cluster.js'
import { follow } from '../parts/events.js'
import { queuePage, taskPage } from '../parts/screens.js'
import { Screen } from '../parts/screen.js'

const MAX_QUEUES = 50
const MAX_LISTED = 1000 // tasks of a queue
const MAX_ROWS = 50
const MAX_SHOWN = 3
const LATELY_MS = 600_000
const WAITS_MS = 65_000 // a worker that waits asks again every minute

const HEADS = [['Worker'], ['Running', 'n'], ['Works on'], ['Takes from', 'wide']]

const more = (all) => all.length > MAX_SHOWN && html`and ${exact(all.length - MAX_SHOWN)} more`

const job = (task) => html`
  <li><a class="id" href="${taskPage(task.id)}">${task.id}</a> <span>${task.queue.split('/').at(-1)}</span>
    ${task.claimed_at && html`<span class="note">running for ${span(now() - task.claimed_at)}</span>`}</li>`

// Workers made by raftq are called HOST.PROCESS.RANDOM+RELEASE.
function called(name, node) {
  const [, host, process, release] = /^(.+)\.(\d+)\.[0-9a-f]{8}(?:\+(.+))?$/.exec(name) ?? [null, name]
  const more = [release && `release ${release}`, process && `process ${process}`, node && `at ${node}`]
  return html`<b title="${name}">${host}</b> <span class="note">${more.filter(Boolean).join(', ')}</span>`
}

const row = ({ name, node, held, lost, from }) => {
  const mark = lost.length ? 'held' : held.length ? 'running' : 'waiting'
  return html`
    <tr>
      <td class="name">
        <span class="state ${mark}">${icon(mark)}<span>${called(name, node)}</span></span>
      </td>
      <td class="n slots ${!held.length && 'none'}">${exact(held.length)}</td>
      <td class="fill works">
        ${lost.length > 0 && html`<p class="warns">${icon('held')}${tasks(lost.length)} went back: the lease ran out,
          last ${ago(lost.at(-1).at, now())}</p>`}
        ${held.length > 0
          ? html`<ul>${held.slice(0, MAX_SHOWN).map(job)}<li class="note">${more(held)}</li></ul>`
          : !lost.length && html`<p class="note">waits for tasks</p>`}
      </td>
      <td class="name wide">${from.slice(0, MAX_SHOWN).map((queue) => html`
        <p><a href="${queuePage(queue)}">${queue}</a></p>`)}<p class="note">${more(from)}</p></td>
    </tr>`
}

const endedRow = ({ name, ended_at: end, queues: from }) => html`
  <tr>
    <td class="fill name">${called(name)}</td>
    <td class="n">${ago(end, now())}</td>
    <td class="name wide">${from.slice(0, MAX_SHOWN).join(', ')} ${more(from)}</td>
  </tr>`

function idleness(idle, all) {
  if (all === 1) return idle ? 'The only worker waits for tasks.' : 'The only worker has tasks in hand.'
  if (!idle) return 'All workers have tasks in hand.'
  return `${exact(idle)} of ${exact(all)} workers ${idle === 1 ? 'waits' : 'wait'} for tasks.`
}

class Workers extends Screen {
  isPolled = true
  next = follow('expired')
  needsQueues = true
  expired = []

  async lostLately() {
    const events = [...this.expired, ...await this.next()]
    this.expired = events.filter(({ at }) => now() - at < LATELY_MS)
    return this.expired
  }

  async look() {
    const list = await queues()
    const busy = list.filter(({ running }) => running).sort((a, b) => b.running - a.running).slice(0, MAX_QUEUES)
    const listed = { state: 'claimed', limit: MAX_LISTED, omit_values: true }
    const [found, expired, known] = await Promise.all([
      Promise.all(busy.map(({ name }) => read('/v1/tasks', { queue: name, ...listed }))),
      this.lostLately(),
      workers(),
    ])
    const longestFirst = found.flatMap((answer) => answer.tasks).sort((a, b) => (a.claimed_at ?? now()) - (b.claimed_at ?? now()))
    const held = Map.groupBy(longestFirst, ({ claimant }) => claimant)
    const lost = Map.groupBy(expired, ({ by }) => by)
    const asking = new Map(known.map((worker) => [worker.name, worker]))
    const waiting = [...asking.values()].filter(({ last_seen_at: at, ended_at: end }) => !end && now() - at < WAITS_MS).map(({ name }) => name)
    const isGone = (name) => asking.get(name)?.ended_at
    const all = [...new Set([...lost.keys(), ...held.keys(), ...waiting])].filter((name) => !isGone(name)).map((name) => ({
      name,
      node: asking.get(name)?.node,
      held: held.get(name) ?? [],
      lost: lost.get(name) ?? [],
      from: asking.get(name)?.queues ?? [...new Set(held.get(name)?.map(({ queue }) => queue))],
    }))
    // One that ended while it was busy has not said so.
    const present = known.filter(({ name }) => waiting.includes(name) || held.has(name))
    const alone = list.filter(({ name, waiting: n, running, paused }) => n && !running && !paused && !isServed(present, name))
    const ended = known.filter(({ ended_at: end }) => end).sort((a, b) => b.ended_at - a.ended_at)
    return { alone, ended, all: all.sort((a, b) => b.lost.length - a.lost.length
      || b.held.length - a.held.length || (a.name < b.name ? -1 : 1)) }
  }

  view({ all, alone, ended }) {
    const running = all.reduce((sum, { held }) => sum + held.length, 0)
    const losers = all.filter(({ lost }) => lost.length).map(({ name }) => name)
    const idle = all.filter(({ held, lost }) => !held.length && !lost.length).length
    const has = `${tasks(running)} ${running === 1 ? 'is' : 'are'} in hand`
    const title = losers.length
      ? `${losers.length === 1 ? losers[0] : `${losers.length} workers`} did not finish in time`
      : alone.length ? `No worker takes from ${alone.length === 1 ? alone[0].name : `${exact(alone.length)} queues`}`
        : !all.length ? 'Nobody works' : `${exact(all.length)} ${all.length === 1 ? 'worker' : 'workers'}, ${has}`
    const says = [
      losers.length > 0 && 'Their tasks went back to their queues.',
      alone.length > 0 && html`<b>${tasks(alone.reduce((sum, each) => sum + each.waiting, 0))}</b> of
        ${alone.slice(0, MAX_SHOWN).map(({ name }) => name).join(', ')} ${more(alone)} wait for a worker.`,
      all.length > 0 && idleness(idle, all.length),
    ].filter(Boolean)
    return html`
      ${head({ title, says: says.map((each) => html`${each} `) })}
      ${all.length > 0 ? table('workers', HEADS, all.slice(0, MAX_ROWS).map(row)) : start}
      ${all.length > MAX_ROWS && html`<p class="note foot">${MAX_ROWS} of ${exact(all.length)}</p>`}
      ${ended.length > 0 && section('Ended within the last day', '', html`
        ${table('ended', [['Worker'], ['Ended', 'n'], ['Took from', 'wide']], ended.slice(0, MAX_ROWS).map(endedRow))}`)}`
  }
}

const start = empty('Start a worker', 'It runs the jobs of a Python module; with --exec, a command for each task of a queue.',
  html`<rq-command line="raftq work MODULE"></rq-command>`)

customElements.define('rq-workers', Workers)
