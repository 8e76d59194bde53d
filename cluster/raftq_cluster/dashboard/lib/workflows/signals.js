// Signals: the action that sends one, and the list of those that a workflow has got.
import { html } from '../html.js'
import { argumentsPreview, line, shellQuote } from '../format.js'
import { state } from '../icons.js'
import { button, details, section, table } from '../components.js'
import { field, textIn, valueField, valueIn, valueTextIn } from '../actions/fields.js'
import { ApiError, byUser, refusal } from '../api.js'
import { missing } from '../cluster.js'
import { exampleOf } from '../schema.js'
import { personOf, time } from './steps.js'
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

const DELIVERED = {
  consumed: (name, { id }) => `${name} sent: ${id} has consumed it`,
  unread: (name, { id }) => `${name} is stored, but ${id} has not read it yet. It may still be dropped`,
  pending: (name, { id }) => `${id} has consumed ${name}, but has not answered yet`,
  replied: (name, { id, reply = null }) =>
    `${name} sent: ${id} has replied ${JSON.stringify(reply).slice(0, MAX_VALUE)}`,
  unanswered: (name, { id, reason }) => `${id} has consumed ${name}, but there is no reply: ${reason}`,
  stalled: (name, { reason }) => `${name} is stored, but ${reason}`,
}

function outcomeOf(name, delivery) {
  const { id, state: fate, reason } = delivery
  if (fate in DELIVERED) return DELIVERED[fate](name, delivery)
  if (['dropped', 'rejected', 'conflict'].includes(fate)) throw refusal(`${name} was ${fate}: ${reason}`, 'value')
  const detail = `${name} is stored, but whether ${id} has consumed it is unknown`
  throw new ApiError({ code: 'outcome_unknown', detail })
}

// Neither answer is chosen in advance.
const BOOLEAN_FIELD = html`<fieldset><legend class="sr-only">Value</legend>
  <label><input type="radio" name="value" value="true" required>Yes (true)</label>
  <label><input type="radio" name="value" value="false">No (false)</label></fieldset>`

function fieldsOf(workflow, name) {
  const { types = {} } = workflow.waits ?? {}
  const type = Object.hasOwn(types, name) && types[name]
  return html`
    ${details({
      Status: statusOf(workflow),
      Progress: progressOf(workflow),
      Arguments: html`<code>${argumentsPreview(workflow)}</code>`,
      'Expected type': type ? html`<code>${type.name}</code>` : 'any',
    })}
    ${type?.schema && html`<details><summary class="note">JSON Schema</summary>
      <pre class="call" tabindex="0">${JSON.stringify(type.schema, null, 2)}</pre></details>`}
    ${type?.schema?.type === 'boolean' ? BOOLEAN_FIELD : valueField(type ? exampleOf(type.schema) : true)}
    ${field('On behalf of', 'by', '', 'optional')}`
}

const NEEDS_FORK = 'the workflow has failed, and needs a fork. Fork it on its page, then send the signal to the fork'
const HAS_MESSAGE = 'the workflow has another message to read first, and may move on. Try again when it has'

const openWait = ({ signal_waits: waits = [] }, name) =>
  waits.findLast(({ names, state: fate }) => fate === 'open' && names.includes(name))

// Returns the workflow as it is now, if it is still at the wait that was shown, and nobody has answered that.
// Its version alone does not tell, because a child or a timer changes it too. A list shows no waits, only `modified`.
async function atSameWait(shown, name) {
  const current = await workflowOf(shown.id) ?? {}
  const [wait, shownWait] = [openWait(current, name), openWait(shown, name)]
  const isSame = shownWait
    ? wait?.started === shownWait.started
    : wait?.started <= shown.modified || (current.version === shown.version && current.waits?.signals?.includes(name))
  const answer = current.signals?.find((signal) =>
    signal.state === 'unread' && (wait?.names ?? [name]).includes(signal.name))
  const needsFork = current.state === 'failed' && current.requeue_refusal && !current.parent && !current.successor
  if (needsFork) throw refusal(NEEDS_FORK)
  if (answer) throw refusal(`the workflow has moved on: ${personOf(answer)} has already sent ${answer.name}`)
  if (!isSame) throw refusal('the workflow has moved on since the page showed it. Look at it again')
  return current
}

// An action (perform.js). The node refuses the signal if the workflow changes between the check and the write.
export async function sendSignal(listed, name) {
  const workflow = await atSameWait(listed, name)
  const { id } = workflow
  return {
    dialog: {
      title: `Send ${name} to ${workflow.key || id}`,
      message: 'The journal records you as the sender. A signal cannot be taken back.',
      fields: fieldsOf(workflow, name),
      submit: 'Send signal',
    },
    commands: (form) => [line('raftq send', [id, name, valueTextIn(form) || 'VALUE'], `${
      textIn(form, 'by') && `--by ${shellQuote(textIn(form, 'by'))} `
    }--if-version ${workflow.version} --wait ${WAIT_MS / 1000}s`)],
    async run({ form, write }) {
      const signal = { id, name, value: valueIn(form), by: textIn(form, 'by'), wait_ms: WAIT_MS }
      const { version } = await atSameWait(workflow, name)
      const delivery = await write('/v1/workflows/signal', byUser({ ...signal, version })).catch((error) => {
        throw error.code === 'dependency' ? refusal(error.failed?.length ? HAS_MESSAGE : NEEDS_FORK) : error
      })
      return outcomeOf(name, delivery)
    },
  }
}
