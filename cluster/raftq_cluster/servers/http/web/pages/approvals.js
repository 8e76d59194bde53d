// Approvals: the workflows that wait for a signal, with their progress and arguments.
import { html } from '../lib/html.js'
import { ago, exact, formatTime, valuePreview } from '../lib/format.js'
import { empty, pageHeader, table } from '../lib/components.js'
import { now } from '../lib/cluster.js'
import { sendSignal, signalButtons } from '../lib/signals.js'
import { listWorkflows, progressLine, workflowCell } from '../lib/workflow-list.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 50
const COLUMNS = [['Workflow'], ['Progress and arguments'], ['Started', 'n wide'], ['Next timer', 'n wide'], ['Signals', 'sr-only']]

const row = (found) => html`
  <tr>
    ${workflowCell(found)}
    <td class="fill clip">${progressLine(found) && html`<p>${progressLine(found)}</p>`}
      <p class="none"><code>${valuePreview({ value: found.arguments })}</code></p></td>
    <td class="n wide">${ago(found.created, now())}</td>
    <td class="n wide">${found.waits?.until > 0 && formatTime(found.waits.until, now(), false)}</td>
    <td class="corner"><div class="actions above">${signalButtons(found)}</div></td>
  </tr>`

class Approvals extends Page {
  cursor = this.params.get('cursor') ?? undefined

  load() { return listWorkflows({ signal: '*', cursor: this.cursor }, MAX_ROWS) }

  view({ workflows, next }) {
    const { length } = workflows
    const count = length === 1 && !next ? '1 workflow is' : `${length || next ? exact(length) : 'No'}${next ? '+' : ''} workflows are`
    return html`
      ${pageHeader({
        breadcrumb: this.cursor && html`<a href="approvals.html">Newest approvals</a>`,
        title: `${count} waiting for a signal`,
        message: length > 1 && 'Newest first.',
      })}
      ${length > 0 && html`<section class="section" aria-label="Approvals">${table('approvals cards', COLUMNS, workflows.map(row))}</section>`}
      ${!length && !next && empty('Nothing to approve', 'A workflow appears here while it waits in flow.receive().')}
      ${next && html`<p class="foot"><a class="button" href="approvals.html?cursor=${encodeURIComponent(next)}">Older approvals</a></p>`}`
  }

  async signal({ value }) {
    const [id, name] = JSON.parse(value)
    await sendSignal(this.data.workflows.find((workflow) => workflow.id === id), name)
    await this.refresh()
  }
}

customElements.define('rq-approvals', Approvals)
