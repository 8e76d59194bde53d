// What the pages of a task and of its record both show.
import { html } from '../html.js'
import { button } from '../components.js'
import { bottlenecksOf } from '../limits.js'
import { baseQueue, hasEnded } from '../model.js'
import { tracePage } from '../navigation/routes.js'

// The node's sentence, if the queue has such settings.
export const retryPolicyOf = async ({ queue }) => (await bottlenecksOf([baseQueue(queue)]))[0]?.retries

export function headerList({ headers = {}, truncated }) {
  const entries = Object.entries(headers)
  return html`${entries.length > 0 && html`<h3>Headers</h3><dl class="details headers">${
    entries.map(([name, value]) => html`<dt><code>${name}</code></dt><dd><a
      href="${tracePage({ header: `${name}=${value}` })}"><code>${value}</code></a></dd>`)}</dl>`}
    ${truncated?.includes('headers') && html`<p class="note">The largest headers were not recorded.</p>`}`
}

export const undoButton = (task) => !!task?.was_due && hasEnded(task)
  && button('undo', task.reason_code === 'deleted' ? 'Undo deletion' : 'Undo cancellation',
    { kind: 'primary', requires: `delete:${task.queue} insert:${baseQueue(task.queue)}` })
