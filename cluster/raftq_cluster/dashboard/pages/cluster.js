// Cluster: the leader, fault tolerance, each node's health and place in the log, and operator actions.
import { html } from '../lib/html.js'
import { exact, formatDuration, size } from '../lib/format.js'
import { icon } from '../lib/icons.js'
import { button, notice, pageHeader, section, stat, table } from '../lib/components.js'
import { get } from '../lib/api.js'
import { addNode, backUp, transferLeadership, verifyReplicas } from '../lib/actions/cluster-actions.js'
import { faultTolerance, members, missing, tolerableFailures } from '../lib/cluster.js'
import { problemList } from '../lib/problems.js'
import { Page } from '../lib/page.js'

const COLUMNS = [
  ['Node'], ['Last contact', 'n'], ['Task memory', 'n'], ['Values on disk', 'n wide'], ['Clock skew', 'n wide'],
  ['Version', 'n wide'], ['HTTP', 'n wide'],
]
const ALL = 'admin:*'
const STORAGE = { raft: 'Raft log', postgres: 'PostgreSQL', memory: 'memory' }

// Why a node is not healthy, or ''.
function faultOf(member) {
  if (member.role === 'lost') return 'unreachable'
  if (member.disk_stalled) return 'disk stalled'
  if (member.is_full) return 'disk nearly full'
  if (member.outage) return 'cannot serve'
  return { off: 'clock is off', split: 'clocks disagree' }[member.clock] ?? ''
}

// The nodes on PostgreSQL are equals. They elect no leader, and do not report their lag.
const isOnPostgres = ({ backend }) => backend === 'postgres'

const lastContact = ({ last_contact_ms: ms }) => (ms < 0 ? 'never' : `${formatDuration(ms)} ago`)

const sizeOrDash = (bytes) => (typeof bytes === 'number' ? size(bytes) : '–')

function roleOf({ role, is_voter: isVoter }) {
  if (role !== 'lost') return role
  return isVoter ? '' : 'learner'
}

const card = (cluster) => (member) => {
  const fault = faultOf(member)
  const mark = member.role === 'lost' ? 'gone' : fault ? 'warning' : 'healthy'
  const role = isOnPostgres(cluster) ? '' : roleOf(member)
  const hasReported = member.last_contact_ms >= 0 || member.applied > 0
  return html`
    <li class="${mark} ${role}" aria-label="${member.id}">
      <header><h3>${member.id}</h3>${role && html`<span class="role">${role}</span>`}</header>
      <p class="state ${mark}">${icon(mark)}${fault || 'healthy'}</p>
      <dl>
        ${stat('Log index', hasReported ? exact(member.applied) : '–')}
        ${!isOnPostgres(cluster) && stat('Lag', hasReported ? exact(member.lag) : '–')}
      </dl>
    </li>`
}

const row = (cluster) => (member) => {
  const offset = member.clock_offset_ms
  return html`
    <tr>
      <td class="name"><b>${member.id}</b></td>
      <td class="n">${member.id === cluster.node ? '–' : lastContact(member)}</td>
      <td class="n">${sizeOrDash(member.memory_bytes)}</td>
      <td class="n wide">${sizeOrDash(member.value_file_bytes)}</td>
      <td class="n wide">${offset === null || offset === undefined ? '–' : formatDuration(Math.abs(offset))}</td>
      <td class="n wide">${member.version}</td>
      <td class="n wide">${member.http
        && html`<a class="id" href="${location.protocol}//${member.http}/ui/cluster.html">${member.http}</a>`}</td>
    </tr>`
}

function health({ members: all }) {
  const healthy = all.filter((member) => !faultOf(member))
  if (healthy.length < all.length) return `${healthy.length} of ${all.length} nodes healthy.`
  return all.length === 1 ? 'Standalone node.' : `All ${all.length} nodes healthy.`
}

function consequence(cluster) {
  const { leader, node, problems } = cluster
  if (isOnPostgres(cluster)) {
    return leader ? 'Each node serves on its own while it reaches PostgreSQL.' : `${node} cannot use its database.`
  }
  if (!leader) return `${node} knows no leader, so it cannot serve claims and writes.`
  return faultTolerance(cluster, problems)
}

function figures(cluster) {
  const { leader, term, index } = cluster
  const left = tolerableFailures(cluster)
  return html`
    <dl class="stats">
      ${isOnPostgres(cluster)
        ? stat('Database', leader ? 'connected' : 'unavailable')
        : [stat('Leader', leader || 'none'), stat('Term', exact(term))]}
      ${stat('May still fail', left < 0 ? '–' : html`${left}<small> ${left === 1 ? 'node' : 'nodes'}</small>`)}
      ${stat('Log index', exact(index))}
    </dl>`
}

class Cluster extends Page {
  isPublic = true
  isPolled = true
  reportsLeader = true
  actions = {
    backUp,
    transfer: () => transferLeadership(this.data),
    verify: verifyReplicas,
    add: () => addNode(this.data),
  }

  async load() {
    const [cluster, { problems }] = await Promise.all([members(), get('/v1/problems')])
    return { ...cluster, problems: problems.filter(({ queue }) => !queue) }
  }

  staleView() { return pageHeader({ title: 'Cluster' }) }

  view(cluster) {
    const hasSuccessor = cluster.members.some(({ role }) => role === 'follower')
    return html`
      ${pageHeader({
        title: 'Cluster',
        message: html`<b>${health(cluster)}</b> ${consequence(cluster)}`,
        actions: [
          button('backUp', 'Back up', { requires: missing(ALL) && 'backup:*' }),
          cluster.backend === 'raft' && [
            cluster.leader && hasSuccessor && button('transfer', 'Transfer leadership', { requires: ALL }),
            cluster.leader && button('verify', 'Verify replicas', { requires: ALL }),
            button('add', 'Add node', { requires: ALL }),
          ],
        ],
      })}
      ${figures(cluster)}
      ${section(cluster.shard ? `Nodes of shard ${cluster.shard}` : 'Nodes',
        `as seen by ${cluster.node}${isOnPostgres(cluster) ? '' : '; lag is in log entries'}`,
        html`<ul class="nodes">${cluster.members.map(card(cluster))}</ul>`)}
      <div>
        ${problemList(cluster.problems)}
        <div class="notices">${cluster.notes.map((note) => notice('warning', 'Upgrade pending', note))}</div>
      </div>
      ${section('Details', '', table('node-details', COLUMNS, cluster.members.map(row(cluster))))}
      <dl class="details section">
        <dt>Cluster ID</dt><dd class="id">${cluster.cluster_id}</dd>
        ${Object.entries(cluster.shards ?? {}).map(([name, queues]) => html`
          <dt>${name === cluster.shard ? 'This shard' : 'Shard'}</dt><dd>${name}: ${queues}</dd>`)}
        <dt>Storage</dt><dd>${STORAGE[cluster.backend]}</dd>
        <dt>Durability</dt><dd>${cluster.durability}</dd>
      </dl>`
  }
}

customElements.define('rq-cluster', Cluster)
