// Shared limits and budgets, and the node's answer to why one of them or a queue is not faster (GET /v1/bottlenecks).
import { html } from './html.js'
import { count, exact } from './format.js'
import { queue } from './icons.js'
import { section, table } from './components.js'
import { ApiError, get } from './api.js'
import { queuePage } from './navigation/routes.js'

const MAX_LIMITS = 50

// The pages are useful without the answer, which a shard cannot give if it is down.
const ask = (query) => get('/v1/bottlenecks', query).catch((error) => {
  if (!(error instanceof ApiError)) throw error
  return { bottlenecks: [], isUnknown: true }
})

export const bottlenecksOf = async (names) => (await ask({ exact: names })).bottlenecks
export const budgetsOf = async (limit) => (limit?.budgets?.length ? bottlenecksOf(limit.budgets) : [])
export const sharedLimits = () => ask({ limit: MAX_LIMITS })

export const throughput = ({ started_per_s: rate }) =>
  rate !== null && html`Throughput: <b>${rate.toFixed(1)} starts per second</b>.`

const row = ({ name, ready, running, started_per_s: rate, text, budget }) => html`
  <tr>
    <td class="name"><a class="row-link" href="${queuePage(name)}">${queue(name)}</a>
      ${budget && html`<p class="note">${budget.text}</p>`}
      <p class="under note">${text}</p></td>
    <td class="n">${count(ready)}</td>
    <td class="n wide">${count(running)}</td>
    <td class="n">${rate?.toFixed(1) ?? '–'}</td>
    <td class="wide fill">${text}</td>
  </tr>`

export const bottleneckTable = (noun, rows) => table('bottlenecks',
  [[noun], ['Waiting', 'n'], ['Running', 'n wide'], ['Starts/s', 'n'], ['Why not faster', 'wide']], rows.map(row))

export const budgetList = (budgets) => html`<h3>Budgets</h3>${budgets.map(({ name, budget }) => html`
  <p class="note foot"><a href="${queuePage(name)}">${name}</a>: ${budget?.text}</p>`)}`

export function limitsSection({ bottlenecks, more, isUnknown }) {
  if (isUnknown) return html`<p class="note foot">The shared limits cannot be listed at present.</p>`
  const note = more && `of the first ${exact(MAX_LIMITS)} limits and budgets`
  const list = (title, noun, rows) => rows.length > 0 && section(title, note, bottleneckTable(noun, rows))
  return [
    list('Shared limits', 'Limit', bottlenecks.filter(({ budget }) => !budget)),
    list('Budgets', 'Budget', bottlenecks.filter(({ budget }) => budget)),
  ]
}
