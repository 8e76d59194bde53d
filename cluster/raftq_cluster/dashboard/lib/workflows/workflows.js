// What the pages of a stored workflow and of its record share, and the actions that go through its journal.
import { html } from '../html.js'
import { formatElapsed, line } from '../format.js'
import { button, factStrip, notice, section } from '../components.js'
import { now } from '../cluster.js'
import { taskPage, workflowsPage } from '../navigation/routes.js'
import { signalButtons, signalsSection } from './signals.js'
import { namedSteps, repeatedStepsMessage, time } from './steps.js'
import { cancelTask, requeueTask, requireUnchanged } from '../actions/task-actions.js'
import './workflow-timeline.js'

export const workflowBreadcrumb = (name) => html`
  <a href="workflows.html">Workflows</a><span>/</span><a href="${workflowsPage({ workflow: name })}">${name}</a>`

export const workflowFacts = ({ id, key, group, parent, created, ended }, more) => factStrip({
  Started: time(created),
  Duration: formatElapsed((ended || now()) - created),
  ID: key && html`<span class="id">${id}</span>`,
  Group: group && html`<a href="${workflowsPage({ group })}">${group}</a>`,
  Parent: parent && html`<a class="id" href="${taskPage(parent)}">${parent}</a>`,
  ...more,
})

// The page must then set the element's `timeline`.
export const timelineSection = ({ steps, signal_waits: waits, signals }, note) =>
  [steps, waits, signals].some((rows) => rows?.length)
  && section('Timeline', note, html`<rq-workflow-timeline></rq-workflow-timeline>`)

export const signalsOf = ({ signals = [] }, json) => signals.length > 0 && signalsSection(signals, json)

export function stuckNotice({ waits: { problem } = {} }, { do: next }) {
  const title = { code_changed: 'It does not match the deployed code', deadlocked: 'It is deadlocked',
    restart_blocked: 'Its restart is waiting', return_blocked: 'It has returned, but cannot finish' }[problem?.code]
    ?? 'Its children are refused'
  return problem && html`<div class="notices">${
    notice('warning', title, problem.text, next && html`<p><b>Next step:</b> ${next}</p>`)}</div>`
}

// A workflow is never edited, moved or copied as a task, and is deleted only when nothing is left to compensate.
export function workflowButtons(workflow, task) {
  const requires = `change:${workflow.workflow}`
  const cancel = button('cancelWorkflow', 'Cancel', { kind: 'danger', requires: `change:${task.queue}` })
  const isDeadEnd = workflow.state === 'failed' && !task.cancelled && !!workflow.requeue_refusal
  const again = workflow.successor
    ? html`<a class="button" href="${taskPage(workflow.successor)}">Open its fork</a>`
    : !workflow.parent && (workflow.fork_step || workflow.steps?.length > 0)
      && button('fork', 'Fork', { kind: isDeadEnd ? 'primary' : '', requires })
  if (task.queue === workflow.workflow) {
    const retry = workflow.state === 'retrying' && button('requeue', 'Requeue', { key: 'r', kind: 'primary', requires })
    return [
      retry, signalButtons(workflow, retry ? '' : 'primary'),
      workflow.waits?.problem?.code === 'code_changed' && again, cancel,
    ]
  }
  if (workflow.state !== 'failed' || task.cancelled) {
    return [again, button('delete', 'Delete', { kind: 'danger', requires: `delete:${task.queue}` })]
  }
  if (isDeadEnd) return [again, cancel]
  const back = `delete:${task.queue} insert:${workflow.workflow}`
  return [button('resume', 'Requeue', { key: 'r', kind: 'primary', requires: back }), again, cancel]
}

export const cancelWorkflow = (workflow) => ({
  ...cancelTask(workflow),
  dialog: {
    title: `Cancel ${workflow.key || workflow.id}?`,
    message: 'Its children are cancelled and its running steps finish. Then a worker runs its compensations.',
    submit: 'Cancel workflow',
    dismiss: 'Keep it',
    danger: true,
  },
})

export const resumeWorkflow = ({ id, modified, steps, repeats = [] }) => ({
  ...requeueTask({ id, modified }),
  dialog: {
    title: `Requeue ${id}?`,
    message: repeats.length > 0
      ? `It resumes where it failed. Only these steps run again: ${namedSteps(steps, repeats)}.`
      : 'It continues after its last step, with the code that is deployed now.',
    submit: 'Requeue workflow',
  },
})

// Without a default step, the user must choose one: the node trusts a step that a request names.
export function forkWorkflow(workflow) {
  const { id, key, steps = [], fork_step: suggested = 0, fork_needs_step: needsStep } = workflow
  const stepOf = (values) => Number(values.get('step'))
  const namedStep = (values) => (stepOf(values) === suggested && !needsStep ? 0 : stepOf(values))
  const name = (number) => (number > steps.length ? 'After the last step' : namedSteps(steps, [number]))
  const compensated = steps.reduce((first, { undoes }) => Math.min(first, undoes || Infinity), Infinity)
  const numbers = Array.from({ length: Math.max(suggested, steps.length) }, (_, n) => n + 1)
    .filter((number) => number === suggested || (!steps[number - 1].undoes && number <= compensated))
  const dialog = {
    title: `Fork ${key || id}?`,
    message: (values) => `A new workflow takes over its key and its pending compensations, and starts at once. ${
      stepOf(values) && steps.length
        ? `${repeatedStepsMessage(workflow, stepOf(values))} Signals that it has read since must be sent again.`
        : ''}`,
    fields: html`<label class="field">From step<select name="step" required>
      ${(!suggested || needsStep) && html`<option value="">Choose a step</option>`}${numbers.map((number) => html`
      <option value="${number}" ${number === suggested && !needsStep && html`selected`}>${name(number)}</option>`)}
      </select></label>${compensated < Infinity && html`
      <p class="note">Step ${compensated} was compensated, so the fork cannot begin later.</p>`}`,
    submit: 'Fork workflow',
    danger: true,
  }
  return {
    dialog,
    commands: (values) => [line('raftq fork', [id], namedStep(values) ? `--step ${namedStep(values)}` : '')],
    async run(run) {
      await requireUnchanged(workflow)
      const started = await run.write('/v1/workflows/fork', { id, step: namedStep(run.form) })
      run.nextPage = taskPage(started.id)
      return `Started as ${started.id}`
    },
  }
}
