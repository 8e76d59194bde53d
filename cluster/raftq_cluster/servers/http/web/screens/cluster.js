// Cluster: may a node fail now, which one lags or is lost, and the changes that an operator makes.
import { html } from '../parts/html.js'
import { exact, size, span, word } from '../parts/format.js'
import { icon } from '../parts/marks.js'
import { head, notice, press, section, table } from '../parts/page.js'
import { ask } from '../parts/ask.js'
import { progress, told } from '../parts/progress.js'
import { reach } from '../parts/drawings.js'
import { change, download, get, Problem } from '../parts/api.js'
import { bears, MAX_LAG, members } from '../parts/cluster.js'
import { problemList } from '../parts/problems.js'
import { Screen } from '../parts/screen.js'

const HEADS = [
  ['Node'], ['Log'], ['Last heard', 'n wide'], ['Clock off by', 'n wide'], ['Version', 'n wide'], ['HTTP', 'wide'],
]
const ALL = 'admin:*'
const KEPT_MS = 60_000 // a file, for the browser to save it
const PLACES = { raft: 'the nodes’ own logs', postgres: 'PostgreSQL', memory: 'memory' }

const stands = (member) => {
  if (member.role === 'lost') return 'does not answer'
  if (member.disk_stalled) return 'its disk hangs'
  if (member.is_full) return 'its disk is nearly full'
  if (member.role === 'leader') return 'leads'
  return member.lag > MAX_LAG ? `${exact(member.lag)} entries behind` : 'keeps up'
}

const heard = ({ last_contact_ms: ms }) => (ms < 0 ? 'never' : `${span(ms)} ago`)

const markOf = ({ role, lag, clock, is_full: isFull, disk_stalled: isStalled }) => {
  if (role === 'lost') return 'gone'
  return lag > MAX_LAG || isFull || isStalled || clock === 'off' || clock === 'split' ? 'held' : 'well'
}

const row = (cluster) => (member) => {
  const mark = markOf(member)
  const offset = member.clock_offset_ms
  return html`
    <tr>
      <td>
        <span class="state ${mark}">${icon(mark)}<b>${member.id}</b></span>
        <p class="note">${member.role}</p>
      </td>
      <td class="fill log">
        ${reach(member.role === 'lost' ? Infinity : member.lag)}<p class="note">${stands(member)}</p>
      </td>
      <td class="n wide">${member.id === cluster.node ? '–' : heard(member)}</td>
      <td class="n wide">${offset === null || offset === undefined ? '–' : span(Math.abs(offset))}</td>
      <td class="n wide">${member.version}</td>
      <td class="wide"><a class="id" href="${location.protocol}//${member.http}/ui/cluster.html">${member.http}</a></td>
    </tr>`
}

function headline({ members: all, leader }) {
  const well = all.filter((member) => markOf(member) === 'well')
  if (well.length < all.length) return `${well.length} of ${all.length} nodes are well`
  return all.length === 1 ? `${leader} works alone` : `All ${all.length} nodes work`
}

class Cluster extends Screen {
  isForAll = true
  isPolled = true
  tellsOfLeader = true

  async look() {
    const [cluster, { problems }] = await Promise.all([members(), get('/v1/problems')])
    return { ...cluster, problems: problems.filter(({ queue }) => !queue) }
  }

  view(cluster) {
    const isOne = cluster.members.length === 1
    return html`
      ${head({
        title: headline(cluster),
        says: `${cluster.leader && `${cluster.leader} leads. `}${bears(cluster, cluster.problems)}`,
        presses: [
          press('backUp', 'Back up', { needs: ALL }),
          cluster.backend === 'raft' && [
            !isOne && press('lead', 'Hand over', { needs: ALL }),
            press('verify', 'Compare states', { needs: ALL }),
            press('add', 'Add a node', { needs: ALL }),
          ],
        ],
      })}
      ${problemList(cluster.problems)}
      <div class="notices">${cluster.notes.map((note) => notice('held', 'New in this version', note))}</div>
      ${section('Nodes', `as ${cluster.node} sees them`, table('nodes', HEADS, cluster.members.map(row(cluster))))}
      <dl class="facts section">
        <dt>Cluster</dt><dd class="id">${cluster.cluster_id}</dd>
        ${Object.entries(cluster.shards ?? {}).map(([name, queues]) => html`
          <dt>${name === cluster.shard ? 'This shard' : 'Shard'}</dt><dd>${name}: ${queues}</dd>`)}
        <dt>Term</dt><dd>${exact(cluster.term)}</dd>
        <dt>Tasks are in</dt><dd>${PLACES[cluster.backend]}</dd>
        <dt>Durability</dt><dd>${cluster.durability}</dd>
      </dl>`
  }

  async lead() {
    const followers = this.seen.members.filter(({ role }) => role === 'follower')
    const form = await ask({
      title: 'Hand the leadership over',
      says: 'Requests wait for the moment that it takes; none fails.',
      fields: html`<label class="field">To<select name="to">
        ${followers.map(({ id }) => html`<option>${id}</option>`)}</select></label>`,
      commands: (given) => [`raftq cluster transfer ${word(given.get('to'))}`],
      press: 'Hand over',
    })
    if (!form) return
    const to = form.get('to')
    const handOver = () => change('POST', '/v1/cluster/transfer', { to })
    await told(handOver, ({ leader }) => `${leader} leads`, `raftq cluster transfer ${word(to)}`)
    await this.refresh()
  }

  async backUp() {
    const name = `raftq-${new Date().toISOString().slice(0, 10)}.export`
    const command = `raftq export ${name}`
    const form = await ask({
      title: 'Back up everything',
      says: `One file gets all tasks, docs and settings, as of one moment. Work goes on meanwhile. Keep the file safe:
        it has the values of all tasks.`,
      commands: () => [command],
      press: 'Download',
    })
    if (!form) return
    const how = progress({ total: 1, done: (n) => (n ? `${name} is complete` : 'There is no backup'), command })
    try {
      const file = await download('/v1/backup', (bytes) => {
        how.add(0, `${size(bytes)} of the backup so far`)
        return !how.isStopped
      })
      const link = Object.assign(document.createElement('a'), { href: URL.createObjectURL(file), download: name })
      link.click()
      setTimeout(() => URL.revokeObjectURL(link.href), KEPT_MS)
      how.add(1)
      how.end()
    } catch (problem) {
      if (!(problem instanceof Problem)) throw problem
      how.end(how.isStopped ? '' : `${problem.message}.`)
    }
  }

  async verify() {
    const form = await ask({
      title: 'Compare the states of all nodes',
      says: `Each node digests all that it holds, as of one log entry, while it goes on serving. That takes seconds
        for a million tasks. A node that differs stops itself.`,
      commands: () => ['raftq cluster verify'],
      press: 'Compare',
    })
    if (!form) return
    const digests = async () => {
      let found = await change('POST', '/v1/cluster/verify', {})
      while (found.members.some(({ state }) => state === 'pending')) {
        found = await change('POST', '/v1/cluster/verify', { entry: found.entry })
      }
      return found
    }
    await told(digests, ({ entry, members: all }) => (all.every(({ state }) => state === 'same')
      ? `${all.length === 1 ? 'The node has' : 'All nodes have'} one state at entry ${exact(entry)}`
      : all.map(({ id, state }) => `${id}: ${state}`).join(', ')), 'raftq cluster verify')
  }

  add() {
    const [{ peer }] = this.seen.members
    return ask({
      title: 'Add a node',
      says: 'Run this on the new machine. The node takes the tasks over, then it votes.',
      commands: () => [`raftqd --node-id NAME --join ${peer} --peer HOST:PORT`],
      fields: html`<p class="note">Beyond this machine it also needs certificates, as the other nodes have. Three nodes
        bear one failure, and so do four. Five bear two.</p>`,
      press: 'Done',
    })
  }
}

customElements.define('rq-cluster', Cluster)
