// Signals: the dialog that sends one, and the list of those that a workflow has got.
import { html } from './html.js'
import { argumentsPreview, line, shellQuote } from './format.js'
import { state } from './icons.js'
import { button, details, section, table } from './components.js'
import { checkValue, field, openDialog, valueField, valueOf } from './dialog.js'
import { progress, runAction } from './progress.js'
import { change, claimant, parse } from './api.js'
import { missing } from './cluster.js'
import { exampleOf } from './schema.js'
import { time } from './steps.js'
import { progressOf, statusOf, workflowOf } from './workflow-list.js'

const MAX_LABEL = 24 // characters of a name on a button; the dialog shows all

const WAIT_MS = 10_000 // less than the timeout of a request
const MAX_SHOWN = 50 // the newest
const MAX_VALUE = 500 // characters
const MARKS = {
  consumed: 'finished', unread: 'waiting', dropped: 'gone', pending: 'running',
  replied: 'finished', rejected: 'cancelled', unanswered: 'failed',
}

// json(value) returns a value's text.
export const signalsSection = (signals, json) => section('Signals',
  signals.length > MAX_SHOWN && `the last ${MAX_SHOWN} of ${signals.length}`,
  table('signals cards', [['Signal'], ['State'], ['From'], ['Value'], ['Received', 'n wide']],
    signals.slice(-MAX_SHOWN).map((signal) => html`
    <tr>
      <td class="name"><b>${signal.name}</b></td>
      <td class="corner">${state(MARKS[signal.state], signal.state)}</td>
      <td class="name">${signal.by || signal.sender}${signal.by && html`<p class="note">via ${signal.sender}</p>`}</td>
      <td class="fill"><code>${json(signal.value).slice(0, MAX_VALUE)}</code>
        ${signal.state === 'replied'
          && html`<p class="note">reply <code>${json(signal.reply).slice(0, MAX_VALUE)}</code></p>`}
        ${signal.reason && html`<p class="note">${signal.reason}</p>`}</td>
      <td class="n none wide">${time(signal.at)}</td>
    </tr>`)))

// The action `signal` gets the button's value: the workflow's id and the signal's name, as JSON.
export const signalButtons = ({ id, workflow, waits: { signals = [] } = {} }, kind = '') => signals.map((name) => {
  const requires = [`change:${workflow}`, `signal:${workflow}`].some((each) => !missing(each))
    ? ''
    : `signal:${workflow}:${name}`
  return button('signal', `Send ${name.length > MAX_LABEL ? `${name.slice(0, MAX_LABEL)}…` : name}`, {
    kind, requires, value: JSON.stringify([id, name]),
  })
})

const outcomeOf = (name, { id, state: fate, reason, reply = null }) => ({
  consumed: `${name} sent: ${id} has consumed it`,
  unread: `${name} is stored, but ${id} has not read it yet. It may still be dropped`,
  pending: `${id} has consumed ${name}, but has not answered yet`,
  replied: `${name} sent: ${id} has replied ${JSON.stringify(reply).slice(0, MAX_VALUE)}`,
  unanswered: `${id} has consumed ${name}, but there is no reply: ${reason}`,
  stalled: `${name} is stored, but ${reason}`,
  unknown: `${name} is stored, but whether ${id} has consumed it is unknown`,
})[fate] ?? `${name} was ${fate}: ${reason}`

const booleanField = (value) => html`<fieldset><legend class="sr-only">Value</legend>${[true, false].map((each) => html`
  <label><input type="radio" name="value" value="${String(each)}"
    ${each === value && html`checked`}>${each ? 'Yes (true)' : 'No (false)'}</label>`)}
  </fieldset>`

function prompt(workflow, name, command, { value, by, reason }) {
  const { types = {} } = workflow.waits ?? {}
  const type = Object.hasOwn(types, name) && types[name]
  return openDialog({
    title: `Send ${name} to ${workflow.key || workflow.id}`,
    message: 'The journal records you as the sender. A signal cannot be taken back.',
    fields: html`
      ${details({
        Status: statusOf(workflow),
        Progress: progressOf(workflow),
        Arguments: html`<code>${argumentsPreview(workflow)}</code>`,
        'Expected type': type ? html`<code>${type.name}</code>` : 'any',
      })}
      ${type?.schema && html`<details><summary class="note">JSON Schema</summary>
        <pre class="call" tabindex="0">${JSON.stringify(type.schema, null, 2)}</pre></details>`}
      ${type?.schema?.type === 'boolean'
        ? booleanField(value ?? true)
        : valueField(value !== undefined ? value : type ? exampleOf(type.schema) : true)}
      ${field('On behalf of', 'by', by, 'optional')}`,
    error: reason && `Dropped: ${reason}`,
    check: checkValue,
    commands: (values) => [command(values)],
    submit: 'Send signal',
  })
}

// Asks again if the signal was dropped and the workflow still waits for one.
export async function sendSignal(workflow, name, last = {}) {
  const { id } = workflow
  const command = (values) => line('raftq send', [id, name, valueOf(values)],
    `${values.get('by') && `--by ${shellQuote(values.get('by'))} `}--wait ${WAIT_MS / 1000}s`)
  const form = await prompt(workflow, name, command, last)
  if (!form) return
  const signal = { value: parse(form.get('value')), by: form.get('by') }
  const send = () => change('POST', '/v1/workflows/signal', {
    id, name, ...signal, wait_ms: WAIT_MS, claimant: claimant.name,
  })
  progress({ total: 1, canStop: false }).add(0, `Waiting for ${id} to read ${name}…`)
  const response = await runAction(send, (delivery) => outcomeOf(name, delivery), command(form))
  const current = response?.accepted === false && await workflowOf(id).catch(() => null)
  if (current?.waits?.signals?.includes(name)) await sendSignal(current, name, { ...signal, reason: response.reason })
}
