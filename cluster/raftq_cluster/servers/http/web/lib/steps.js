// A workflow's steps and pending signals. Source: client/raftq/jobs/workflows/steps.py, signals.py.
import { html } from './html.js'
import { count, formatTime, shellQuote } from './format.js'
import { section, table } from './components.js'
import { queuePage } from './routes.js'
import { checkValue, openDialog, valueField, valueOf } from './dialog.js'
import { modify, parse } from './api.js'
import { runAction } from './progress.js'

const MAX_RESULT = 200 // characters displayed
const RETENTION_MS = 365 * 86_400_000 // retention of a signal that the job has not read
const PENDING = ';gc=1'

const isRow = (step) => typeof step?.call === 'string' // the value is untrusted
export const stepsOf = (task) => [task.value?.['#']?.steps].flat().filter(isRow)

// A pending signal is a task in QUEUE/ask=NAME;gc=1. -> NAME, or undefined for any other task
export const signalOf = ({ queue = '' }) => queue.match(/\/ask=([^/;]+);gc=1$/)?.[1]
export const sentQueue = (queue) => queue.slice(0, -PENDING.length) + ';gc=0'

const signalRow = ({ name, scheduled }) => html`
  <tr>
    <td class="fill"><a class="row-link" href="${queuePage(name)}">${signalOf({ queue: name })}</a>
      <span class="note">of ${name.split('/ask=')[0]}</span></td>
    <td class="n">${count(scheduled)}</td>
  </tr>`

// The signals that jobs are waiting for, from the queue list.
export function signalsSection(queues) {
  const open = queues.filter(({ name, scheduled }) => scheduled && signalOf({ queue: name }))
  return open.length > 0 && section('Pending signals', '',
    table('signals', [['Signal'], ['Waiting jobs', 'n']], open.map(signalRow)))
}

function outcomeOf({ result, error, until, parts, count }, now) {
  if (error) return html`<span class="state failed">failed</span> ${String(error).split('\n')[0]}`
  if (until > now) return `${parts ? `waiting for ${count} child jobs` : 'waiting'} until ${formatTime(until, now)}`
  const text = result === undefined ? '' : JSON.stringify(result)
  return text.length > MAX_RESULT ? `${text.slice(0, MAX_RESULT)}…` : text
}

// retryFrom(n): the button that retries the job from step n.
export const stepsSection = (steps, now, retryFrom, isRunning) => section('Steps', '', html`
  <ol class="history steps">${steps.map((step, n) => html`
    <li><time>${n + 1}</time><p><b>${step.call}</b> ${outcomeOf(step, now)}</p>${retryFrom(n + 1)}</li>`)}
    ${isRunning && html`<li><time>${steps.length + 1}</time><p>running (details appear when it finishes)</p></li>`}
  </ol>`)

// Prompts for a signal's value, and sends it like `raftq send`.
export async function sendSignal(signal, job) {
  const { id, version, queue } = signal
  const name = signalOf(signal)
  const command = (form) => `raftq send ${shellQuote(job)} ${shellQuote(name)} ${shellQuote(valueOf(form))}`
  const form = await openDialog({
    title: `Send signal “${name}”`,
    message: 'The job resumes with this value. The signal can be sent only once.',
    fields: valueField(true),
    check: checkValue,
    commands: (values) => [command(values)],
    submit: 'Send signal',
  })
  if (!form) return
  const change = { id, version, queue: sentQueue(queue), delay_ms: RETENTION_MS, value: { answer: parse(form.get('value')) } }
  await runAction(() => modify({ changes: [change] }), `Signal “${name}” sent`, command(form))
}
