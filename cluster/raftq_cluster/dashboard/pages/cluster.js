// Cluster: node health, replication lag, fault tolerance, and operator actions.
import { html } from '../lib/html.js'
import { exact, formatDuration, shellQuote, size } from '../lib/format.js'
import { icon } from '../lib/icons.js'
import { button, notice, pageHeader, section, table } from '../lib/components.js'
import { openDialog } from '../lib/dialog.js'
import { progress, runAction } from '../lib/progress.js'
import { lagBar } from '../lib/sparklines.js'
import { ApiError, change, download, get } from '../lib/api.js'
import { faultTolerance, members } from '../lib/cluster.js'
import { problemList } from '../lib/problems.js'
import { Page } from '../lib/page.js'

const COLUMNS = [
  ['Node'], ['Replication'], ['Task memory', 'n wide'], ['Values on disk', 'n wide'],
  ['Last contact', 'n wide'], ['Clock skew', 'n wide'], ['Version', 'n wide'], ['HTTP', 'wide'],
]
const ALL = 'admin:*'
const REVOKE_MS = 60_000 // time for the browser to save the file
const STORAGE = { raft: 'Raft log', postgres: 'PostgreSQL', memory: 'memory' }

const statusOf = (member) => {
  if (member.role === 'lost') return 'unreachable'
  if (member.disk_stalled) return 'disk stalled'
  if (member.is_full) return 'disk nearly full'
  return member.outage ? `cannot serve${member.lag ? `, ${exact(member.lag)} entries behind` : ''}` : 'in sync'
}

const lastContact = ({ last_contact_ms: ms }) => (ms < 0 ? 'never' : `${formatDuration(ms)} ago`)

const sizeOrDash = (bytes) => (typeof bytes === 'number' ? size(bytes) : '–')

const iconOf = ({ role, outage, clock, is_full: isFull, disk_stalled: isStalled }) => {
  if (role === 'lost') return 'gone'
  return outage || isFull || isStalled || clock === 'off' || clock === 'split' ? 'warning' : 'healthy'
}

const row = (cluster) => (member) => {
  const mark = iconOf(member)
  const offset = member.clock_offset_ms
  return html`
    <tr>
      <td>
        <span class="state ${mark}">${icon(mark)}<b>${member.id}</b></span>
        <p class="note">${member.role}</p>
      </td>
      <td class="fill log">
        ${lagBar(member.role === 'lost' ? Infinity : member.lag)}<p class="note">${statusOf(member)}</p>
      </td>
      <td class="n wide">${sizeOrDash(member.memory_bytes)}</td>
      <td class="n wide">${sizeOrDash(member.value_file_bytes)}</td>
      <td class="n wide">${member.id === cluster.node ? '–' : lastContact(member)}</td>
      <td class="n wide">${offset === null || offset === undefined ? '–' : formatDuration(Math.abs(offset))}</td>
      <td class="n wide">${member.version}</td>
      <td class="wide"><a class="id" href="${location.protocol}//${member.http}/ui/cluster.html">${member.http}</a></td>
    </tr>`
}

function headline({ members: all }) {
  const healthy = all.filter((member) => iconOf(member) === 'healthy')
  if (healthy.length < all.length) return `${healthy.length} of ${all.length} nodes healthy`
  return all.length === 1 ? 'Standalone node' : `All ${all.length} nodes healthy`
}

class Cluster extends Page {
  isPublic = true
  isPolled = true
  reportsLeader = true

  async load() {
    const [cluster, { problems }] = await Promise.all([members(), get('/v1/problems')])
    return { ...cluster, problems: problems.filter(({ queue }) => !queue) }
  }

  view(cluster) {
    const isOne = cluster.members.length === 1
    return html`
      ${pageHeader({
        title: headline(cluster),
        message: `${cluster.leader && `${cluster.leader} is the leader. `}${faultTolerance(cluster, cluster.problems)}`,
        actions: [
          button('backUp', 'Back up', { requires: ALL }),
          cluster.backend === 'raft' && [
            !isOne && button('transfer', 'Transfer leadership', { requires: ALL }),
            button('verify', 'Verify replicas', { requires: ALL }),
            button('add', 'Add node', { requires: ALL }),
          ],
        ],
      })}
      ${problemList(cluster.problems)}
      <div class="notices">${cluster.notes.map((note) => notice('warning', 'Upgrade pending', note))}</div>
      ${section('Nodes', `as seen by ${cluster.node}`, table('nodes', COLUMNS, cluster.members.map(row(cluster))))}
      <dl class="details section">
        <dt>Cluster ID</dt><dd class="id">${cluster.cluster_id}</dd>
        ${Object.entries(cluster.shards ?? {}).map(([name, queues]) => html`
          <dt>${name === cluster.shard ? 'This shard' : 'Shard'}</dt><dd>${name}: ${queues}</dd>`)}
        <dt>Term</dt><dd>${exact(cluster.term)}</dd>
        <dt>Storage</dt><dd>${STORAGE[cluster.backend]}</dd>
        <dt>Durability</dt><dd>${cluster.durability}</dd>
      </dl>`
  }

  async transfer() {
    const followers = this.data.members.filter(({ role }) => role === 'follower')
    const form = await openDialog({
      title: 'Transfer leadership',
      message: 'Requests are delayed briefly during the transfer, but do not fail.',
      fields: html`<label class="field">New leader<select name="to">
        ${followers.map(({ id }) => html`<option>${id}</option>`)}</select></label>`,
      commands: (values) => [`raftq cluster transfer ${shellQuote(values.get('to'))}`],
      submit: 'Transfer',
    })
    if (!form) return
    const to = form.get('to')
    const request = () => change('POST', '/v1/cluster/transfer', { to })
    await runAction(request, ({ leader }) => `${leader} is now the leader`, `raftq cluster transfer ${shellQuote(to)}`)
    await this.refresh()
  }

  async backUp() {
    const name = `raftq-${new Date().toISOString().slice(0, 10)}.export`
    const command = `raftq export ${name}`
    const form = await openDialog({
      title: 'Download a backup',
      message: `Exports a consistent snapshot of all tasks, docs and settings while the cluster keeps serving. Store the
        file securely: it contains all task values.`,
      commands: () => [command],
      submit: 'Download',
    })
    if (!form) return
    const toast = progress({ total: 1, done: (n) => (n ? `${name} is complete` : 'Backup not completed'), command })
    try {
      const file = await download('/v1/backup', (bytes) => {
        toast.add(0, `${size(bytes)} downloaded`)
        return !toast.isStopped
      })
      const link = Object.assign(document.createElement('a'), { href: URL.createObjectURL(file), download: name })
      link.click()
      setTimeout(() => URL.revokeObjectURL(link.href), REVOKE_MS)
      toast.add(1)
      toast.end()
    } catch (error) {
      if (!(error instanceof ApiError)) throw error
      toast.end(toast.isStopped ? '' : `${error.message}.`)
    }
  }

  async verify() {
    const form = await openDialog({
      title: 'Verify replicas',
      message: `Each node hashes its state at the same log index while it keeps serving. This takes seconds for
        a million tasks. A node that has diverged shuts down.`,
      commands: () => ['raftq cluster verify'],
      submit: 'Verify',
    })
    if (!form) return
    const digests = async () => {
      let found = await change('POST', '/v1/cluster/verify', {})
      while (found.members.some(({ state }) => state === 'pending')) {
        found = await change('POST', '/v1/cluster/verify', { entry: found.entry })
      }
      return found
    }
    await runAction(digests, ({ entry, members: all }) => (all.every(({ state }) => state === 'same')
      ? `${all.length === 1 ? 'The node is' : 'All replicas are'} consistent at log index ${exact(entry)}`
      : all.map(({ id, state }) => `${id}: ${state}`).join(', ')), 'raftq cluster verify')
  }

  add() {
    const [{ peer }] = this.data.members
    return openDialog({
      title: 'Add node',
      message: 'Run this on the new machine. The node catches up as a learner, then becomes a voter.',
      commands: () => [`raftqd --node-id NAME --join ${peer} --peer HOST:PORT`],
      fields: html`<p class="note">On another machine it also requires certificates, like the other nodes. Three or four
        nodes tolerate one failure; five tolerate two.</p>`,
      submit: 'Done',
    })
  }
}

customElements.define('rq-cluster', Cluster)
