// Token: its name and permissions.
import { html } from '../lib/html.js'
import { pageHeader, section, table } from '../lib/components.js'
import { allowed, currentToken } from '../lib/cluster.js'
import { Page } from '../lib/page.js'

const PERMISSIONS = [
  ['read', 'View tasks, errors and events'],
  ['insert', 'Add tasks'],
  ['claim', 'Claim and process tasks'],
  ['change', 'Edit tasks; cancel jobs and workflows'],
  ['delete', 'Delete tasks; with insert, move and requeue them'],
  ['signal', 'Send signals to workflows'],
  ['admin', 'Pause queues and change their settings'],
]
// Shown only if it is granted, because admin on all queues includes it.
const BACKUP = ['backup', 'Export all data']

const row = ([permission, action]) => {
  const patterns = allowed(permission)
  return html`
    <tr>
      <td class="fill">${action}</td>
      <td><code>${permission}</code></td>
      <td class="${!patterns.length && 'none'}">${patterns.length
        ? patterns.map((pattern) => html`<p>${pattern === '*' ? 'all' : html`<code>${pattern}</code>`}</p>`)
        : 'none'}</td>
    </tr>`
}

function accessLevel(has) {
  if (PERMISSIONS.every(([permission]) => allowed(permission).includes('*'))) return 'has full access'
  if (!has.length) return 'has no permissions'
  return has.length === 1 && has[0] === 'read' ? 'has read-only access' : 'has limited access'
}

class Token extends Page {
  isPublic = true

  load() { return currentToken() }

  view({ name }) {
    const shown = allowed('backup').length ? [...PERMISSIONS, BACKUP] : PERMISSIONS
    const has = shown.map(([permission]) => permission).filter((permission) => allowed(permission).length)
    return html`
      ${pageHeader({
        title: 'Access',
        message: html`<b>${name || 'Everyone'} ${accessLevel(has)}.</b> ${name
          ? 'Permissions are defined in the nodes’ tokens file and checked on every request.'
          : 'This node has no tokens file, so any client that can reach it has all permissions.'}`,
      })}
      ${section('Permissions', '',
        table('permissions', [['Action'], ['Permission'], ['Queues']], shown.map(row)))}
      ${section(name ? 'Create a token' : 'Enable authentication', 'then copy tokens.toml to every node', html`
        <div class="commands">
          <rq-command line="raftq token new NAME --grant 'read:*' --file tokens.toml"></rq-command>
          ${!name && html`<rq-command line="raftqd --tokens tokens.toml"></rq-command>`}
        </div>`)}`
  }
}

customElements.define('rq-token', Token)
