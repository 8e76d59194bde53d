// Approvals: the workflows that wait for a signal, with their arguments.
import { html } from '../lib/html.js'
import { ago, exact, formatTime, valuePreview } from '../lib/format.js'
import { empty, pageHeader, table } from '../lib/components.js'
import { get } from '../lib/api.js'
import { now } from '../lib/cluster.js'
import { taskPage } from '../lib/routes.js'
import { sendSignal, signalButtons } from '../lib/workflows.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 100
const MAX_REQUESTS = 10 // each examines up to 10,000 workflows

const COLUMNS = [['Workflow'], ['Arguments'], ['Started', 'n wide'], ['Next timer', 'n wide'], ['Signals', 'sr-only']]

function row(found) {
  const preview = valuePreview({ value: found.arguments })
  return html`
    <tr>
      <td class="name"><a href="${taskPage(found.id)}">${found.workflow}</a>
        <p class="note">${found.key ? `key ${found.key}` : found.id}</p></td>
      <td class="fill"><code>${preview}</code></td>
      <td class="n wide">${ago(found.created, now())}</td>
      <td class="n wide">${found.waits.until > 0 && formatTime(found.waits.until, now(), false)}</td>
      <td><div class="actions">${signalButtons(found)}</div></td>
    </tr>`
}

class Approvals extends Page {
  async load() {
    const found = []
    let cursor
    for (let n = 0; n < MAX_REQUESTS && found.length < MAX_ROWS && (cursor || !n); n += 1) {
      const query = { signal: '*', limit: MAX_ROWS - found.length, cursor }
      const page = await get('/v1/workflows', query, { isExact: true })
      found.push(...page.workflows.filter(({ waits }) => waits?.signals))
      cursor = page.next
    }
    return { found: found.sort((a, b) => a.created - b.created), hasMore: !!cursor }
  }

  view({ found, hasMore }) {
    const count = found.length === 1 ? '1 workflow is' : `${found.length ? exact(found.length) : 'No'} workflows are`
    return html`
      ${pageHeader({
        title: `${count} waiting for a signal`,
        message: hasMore ? 'There may be more, which appear as you work through these.' : found.length > 1 && 'Oldest first.',
      })}
      ${found.length > 0
        ? html`<section class="section" aria-label="Approvals">${table('approvals', COLUMNS, found.map(row))}</section>`
        : empty('Nothing to approve', 'A workflow appears here while it waits in flow.receive().')}`
  }

  async signal(button) {
    await sendSignal(button)
    await this.refresh()
  }
}

customElements.define('rq-approvals', Approvals)
