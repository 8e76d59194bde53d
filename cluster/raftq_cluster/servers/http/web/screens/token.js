// Token: who am I here, what may I do, and in which queues?
import { html } from '../parts/html.js'
import { head, section, table } from '../parts/page.js'
import { allowed, whoAsks } from '../parts/cluster.js'
import { Screen } from '../parts/screen.js'

const PERMISSIONS = [
  ['read', 'See tasks, errors and events'],
  ['insert', 'Add tasks'],
  ['claim', 'Take tasks and work on them'],
  ['change', 'Edit tasks that wait'],
  ['delete', 'Delete and cancel tasks'],
  ['admin', 'Pause queues and change their rules'],
]

const row = ([right, does]) => {
  const patterns = allowed(right)
  return html`
    <tr>
      <td class="fill">${does}</td>
      <td><code>${right}</code></td>
      <td class="${!patterns.length && 'none'}">${patterns.length
        ? patterns.map((pattern) => html`<p>${pattern === '*' ? 'all' : html`<code>${pattern}</code>`}</p>`) : 'none'}</td>
    </tr>`
}

function may(has) {
  if (PERMISSIONS.every(([right]) => allowed(right).includes('*'))) return 'may do everything'
  if (!has.length) return 'may do nothing'
  return has.length === 1 && has[0] === 'read' ? 'may look, and change nothing' : 'may do some things'
}

class Token extends Screen {
  isForAll = true

  look() { return whoAsks() }

  view({ name }) {
    const has = PERMISSIONS.map(([right]) => right).filter((right) => allowed(right).length)
    return html`
      ${head({
        title: `${name || 'Everybody'} ${may(has)}`,
        says: name
          ? 'Each node checks these permissions with each request. They are in the tokens file of the nodes.'
          : 'This node has no tokens file: whoever reaches its address has all permissions.',
      })}
      ${section('Permissions', '', table('permissions', [['You may'], ['Right'], ['In queues']], PERMISSIONS.map(row)))}
      ${section(name ? 'Another token' : 'Require tokens', 'on the machine of each node', html`
        <div class="commands">
          <rq-command line="raftq token new NAME --grant 'read:*' --file tokens.toml"></rq-command>
          ${!name && html`<rq-command line="raftqd --tokens tokens.toml"></rq-command>`}
        </div>`)}`
  }
}

customElements.define('rq-token', Token)
