// The list of live and ended workflows, and what every page shows of one: its status and its progress.
import { html } from '../html.js'
import { argumentsOf, argumentsPreview, formatElapsed, formatTime } from '../format.js'
import { queue as queueName, state } from '../icons.js'
import { table } from '../components.js'
import { get } from '../api.js'
import { now } from '../cluster.js'
import { recordPage, taskPage } from '../navigation/routes.js'

const MAX_REQUESTS = 5 // for one page

// The workflow with its timeline; undefined if the task is none.
export const workflowOf = async (id) => (await get('/v1/workflows', { id }, { isExact: true })).workflows[0]

// Up to `limit` workflows, newest first. A response can be short, so the list continues at its cursor.
// -> { workflows, next, gaps }
async function newestWorkflows(query, limit) {
  const workflows = []
  let { cursor } = query
  for (let n = 1; ; n += 1) {
    const page = await get('/v1/workflows', { ...query, cursor, limit: limit - workflows.length }, { isExact: true })
    workflows.push(...page.workflows)
    cursor = page.next
    if (!cursor || workflows.length >= limit || n === MAX_REQUESTS) return { gaps: [], ...page, workflows }
  }
}

// The same, but the first page begins with the workflows whose whole key is the `key_prefix`, however old they are.
export async function listWorkflows(query, limit) {
  const page = await newestWorkflows(query, limit)
  const { key_prefix: key, cursor } = query
  if (!key || cursor) return page
  const { workflows } = page.next ? await newestWorkflows({ ...query, exact_key: key }, limit) : page
  const isExact = (workflow) => workflow.key === key
  return { ...page, workflows: [...workflows.filter(isExact), ...page.workflows.filter((each) => !isExact(each))] }
}

export const workflowPage = (workflow) => (workflow.archived ? recordPage(workflow) : taskPage(workflow.id))

// The node's sentence, unchanged.
export const statusOf = (workflow) => html`<span class="status">${state(workflow.state, workflow.status)}</span>`

const textOf = (value) => (typeof value === 'string' ? value : JSON.stringify(value))

// The whole progress, which may be a draft to approve. An object has one line per field.
export function progressOf({ progress = null }) {
  const fields = argumentsOf(progress)
    ?.map(([name, value]) => html`<p><span class="none">${name}:</span> ${textOf(value)}</p>`)
  return progress !== null && html`<div class="reported" tabindex="0">${fields ?? textOf(progress)}</div>`
}

const MAX_LINE = 300 // characters

const progressLine = ({ progress = null }) => progress !== null
  && (argumentsOf(progress)?.map(([name, value]) => `${name}: ${textOf(value)}`).join(', ') ?? textOf(progress))
    .slice(0, MAX_LINE)

const workflowCell = (workflow) => html`
  <td class="name"><a class="row-link" href="${workflowPage(workflow)}">${queueName(workflow.workflow)}</a>
    <p class="note"><span class="id">${workflow.key || workflow.id}</span>${
      workflow.group && `, group ${workflow.group}`}</p></td>`

const COLUMNS = [['Workflow'], ['Status'], ['Arguments', 'wide optional'], ['Started', 'n'], ['Duration', 'n wide']]

// `buttonsOf` returns the buttons of a workflow that waits for a signal.
export const workflowTable = (workflows, buttonsOf) =>
  table('workflows cards', COLUMNS, workflows.map((workflow) => html`
  <tr>
    ${workflowCell(workflow)}
    <td class="fill">${statusOf(workflow)}
      ${!workflow.ended && progressLine(workflow) && html`<p class="note">${progressLine(workflow)}</p>`}
      ${buttonsOf && workflow.waits?.signals?.length > 0
        && html`<div class="actions above">${buttonsOf(workflow)}</div>`}</td>
    <td class="wide optional clip arguments"><code>${argumentsPreview(workflow)}</code></td>
    <td class="n corner">${formatTime(workflow.created, now())}</td>
    <td class="n wide ${!workflow.ended && 'none'}">${formatElapsed((workflow.ended || now()) - workflow.created)}</td>
  </tr>`))
