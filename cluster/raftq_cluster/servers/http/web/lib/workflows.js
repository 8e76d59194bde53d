// Workflows that are still stored: their timeline, and the actions that go through their journal.
import { html } from './html.js'
import { exact, line } from './format.js'
import { cancel as cancelTasks, describe } from './actions.js'
import { button, notice } from './components.js'
import { checkValue, openDialog, valueField, valueOf } from './dialog.js'
import { runAction } from './progress.js'
import { change, claimant, get, parse } from './api.js'
import { missing, now } from './cluster.js'
import { taskPage } from './routes.js'
import { namedSteps, runAgainMessage, signalsSection, stepsSection } from './steps.js'

const MAX_SHOWN = 200 // steps, and also signals; the newest

// The workflow with its timeline; undefined if the task is none.
export const workflowOf = async (id) => (await get('/v1/workflows', { id }, { isExact: true })).workflows[0]

const hasEnded = ({ state }) => ['finished', 'failed', 'cancelled'].includes(state)
const text = (value) => (value === null || value === undefined ? '' : JSON.stringify(value))

export function timelineSections(workflow) {
  const { steps = [], signals = [], created, modified, truncated } = workflow
  const shown = steps.slice(-MAX_SHOWN)
    .map((step) => ({ ...step, result: text(step.result), attempts: step.retries.length + 1 }))
  const note = truncated ? 'incomplete' : shown.length < steps.length && `the last ${MAX_SHOWN} of ${exact(steps.length)}`
  const record = { created, ended: hasEnded(workflow) ? modified : now(), steps: shown }
  return html`
    ${shown.length > 0 && stepsSection(record, note, taskPage, steps.length - shown.length + 1)}
    ${signals.length > 0 && signalsSection({ signals: signals.slice(-MAX_SHOWN).map((it) => ({ ...it, value: text(it.value) })) })}`
}

// What a sleeping workflow waits for, or '' if it is only a timer.
export function waitsText({ waits: { signals = [], children = [] } = {} }) {
  return [
    signals.length > 0 && `the signal ${signals.join(' or ')}`,
    children.length > 0 && (children.length === 1 ? 'a child' : `${exact(children.length)} children`),
  ].filter(Boolean).join(', and for ')
}

export function stuckNotice({ waits: { problem } = {} }, { do: next }) {
  const title = problem?.code === 'code_changed' ? 'It does not match the deployed code' : 'Its children are refused'
  return problem && html`<div class="notices">${
    notice('warning', title, problem.text, next && html`<p><b>Next step:</b> ${next}</p>`)}</div>`
}

// The action `signal` gets the button's value: the workflow's id and the signal's name, as JSON.
export const signalButtons = ({ id, workflow, waits: { signals = [] } = {} }, kind = '') => signals.map((name) => {
  const requires = [`change:${workflow}`, `signal:${workflow}`].some((each) => !missing(each)) ? '' : `signal:${workflow}:${name}`
  return button('signal', `Send ${name}`, { kind, requires, value: JSON.stringify([id, name]) })
})

// A workflow is never edited, moved or copied as a task, and is deleted only when nothing is left to compensate.
export function workflowActions(workflow, task) {
  const requires = `change:${workflow.workflow}`
  const cancel = button('cancelWorkflow', 'Cancel', { kind: 'danger', requires: `change:${task.queue}` })
  const isDeadEnd = workflow.state === 'failed' && !task.cancelled && !!workflow.requeue_refusal
  const again = workflow.successor
    ? html`<a class="button" href="${taskPage(workflow.successor)}">Open its fork</a>`
    : !workflow.parent && (workflow.fork_step || workflow.steps?.length > 0) && button('fork', 'Fork', { kind: isDeadEnd ? 'primary' : '', requires })
  if (task.queue === workflow.workflow) return [signalButtons(workflow, 'primary'), cancel]
  if (workflow.state !== 'failed' || task.cancelled) {
    return [again, button('delete', 'Delete', { kind: 'danger', requires: `delete:${task.queue}` })]
  }
  if (isDeadEnd) return [again, cancel]
  const back = `delete:${task.queue} insert:${workflow.workflow}`
  return [button('resume', 'Retry', { key: 'r', kind: 'primary', requires: back }), again, cancel]
}

export async function sendSignal({ value: selection }) {
  const [id, name] = JSON.parse(selection)
  const command = (values) => line('raftq send', [id, name, valueOf(values)])
  const form = await openDialog({
    title: `Send ${name} to ${id}`,
    message: 'The journal records you as the sender. A signal cannot be taken back.',
    fields: valueField(true),
    check: checkValue,
    commands: (values) => [command(values)],
    submit: 'Send signal',
  })
  if (!form) return
  const body = { id, name, value: parse(form.get('value')), claimant: claimant.name }
  await runAction(() => change('POST', '/v1/workflows/signal', body),
    ({ accepted }) => (accepted ? `${name} sent to ${id}` : `Not sent: ${id} has ended`), command(form))
}

export async function cancelWorkflow({ id }) {
  const command = line('raftq cancel', [id])
  const confirmed = await openDialog({
    title: `Cancel ${id}?`,
    message: 'Its children are cancelled and its running steps finish. Then a worker runs its compensations.',
    commands: () => [command],
    submit: 'Cancel workflow',
    danger: true,
  })
  if (!confirmed) return
  await runAction(() => cancelTasks([id]), ([result]) => describe(result), command)
}

export const confirmRetry = ({ id, steps, repeats = [] }) => openDialog({
  title: `Retry ${id}?`,
  message: repeats.length > 0
    ? `It resumes where it failed. Only these steps run again: ${namedSteps(steps, repeats)}.`
    : 'It continues after its last step, with the code that is deployed now.',
  commands: () => [line('raftq requeue', [id])],
  submit: 'Retry workflow',
})

// Without a default step, the user must choose one: the node trusts a step that a request names.
export async function fork({ id, steps = [], fork_step: suggested = 0 }) {
  const stepOf = (values) => Number(values.get('step'))
  const namedStep = (values) => (stepOf(values) === suggested ? 0 : stepOf(values))
  const command = (values) => line('raftq fork', [id], namedStep(values) ? `--step ${namedStep(values)}` : '')
  const name = (number) => (number > steps.length ? 'After the last step' : namedSteps(steps, [number]))
  const numbers = Array.from({ length: Math.max(suggested, steps.length) }, (_, n) => n + 1)
    .filter((number) => number === suggested || !steps[number - 1].undoes)
  const form = await openDialog({
    title: `Fork ${id}?`,
    message: (values) => `A new workflow takes over its key and its pending compensations. ${
      stepOf(values) ? runAgainMessage(steps, stepOf(values)) : 'Unread signals are lost.'}`,
    fields: html`<label class="field">From step<select name="step" required>
      ${!suggested && html`<option value="">Choose a step</option>`}${numbers.map((number) => html`
      <option value="${number}" ${number === suggested && html`selected`}>${name(number)}</option>`)}
      </select></label>`,
    commands: (values) => [command(values)],
    submit: 'Fork workflow',
    danger: true,
  })
  if (!form) return
  const response = await runAction(() => change('POST', '/v1/workflows/fork', { id, step: namedStep(form) }),
    (started) => `Started as ${started.id}`, command(form))
  if (response) location.href = taskPage(response.id)
}
