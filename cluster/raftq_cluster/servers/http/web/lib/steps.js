// A workflow's steps and signals, from its journal or from its record in the history.
import { html } from './html.js'
import { clock, dayOf } from './format.js'
import { state } from './icons.js'
import { section, table } from './components.js'
import { now } from './cluster.js'
import { elapsed, headlineOf } from './history.js'

const MAX_OUTCOME = 200 // characters of a step's result or error
const MARKS = { done: 'finished', retried: 'warning', expired: 'gone', released: 'scheduled', open: 'waiting' }

export const time = (at) => `${dayOf(at, now())} ${clock(at)}`
export const mark = (outcome) => state(MARKS[outcome] ?? outcome, outcome === 'open' ? 'unfinished' : outcome)

// Where a step or an attempt lies between the job's creation and its end.
export function span({ started, ended }, record, kind) {
  const share = (ms) => (98 * ms) / Math.max(1, record.ended - record.created)
  const start = started || ended
  return html`<svg class="span" width="160" height="12" aria-hidden="true">
    <rect class="base" y="5" width="100%" height="2"/>
    <rect class="${kind}" x="${share(start - record.created)}%" width="${Math.max(2, share((ended || record.ended) - start))}%"
      height="12" rx="2"/></svg>`
}

// Timers are slow by design, and a single step has nothing to be compared with.
function slowestOf(steps) {
  const ended = steps.filter((step) => step.ended && step.kind !== 'timer')
  return ended.length > 1 && ended.sort((a, b) => b.ended - b.started - (a.ended - a.started))[0]
}

// A timer is cancelled whenever a signal comes before its timeout, which is no failure.
const stepMark = (step) =>
  (step.kind === 'timer' && step.state === 'cancelled' ? state('finished', 'did not fire') : mark(step.state))

const nameOf = (step) => step.name || step.kind

function stepRow(step, number, { record, slowest, childPage }) {
  const retried = step.retries?.at(-1)?.error
  const error = step.error || (step.state === 'open' && retried)
  const outcome = error ? headlineOf(error) : step.result
  const isLinked = step.child
  return html`
    <tr>
      <td class="name fill">${number}. ${isLinked ? html`<a href="${childPage(step.child)}">${step.name}</a>` : html`<b>${nameOf(step)}</b>`}
        <p class="note">${time(step.started)}${step.worker && `, ${step.worker}`}</p>
        ${outcome && html`<p><code>${outcome.slice(0, MAX_OUTCOME)}${outcome.length > MAX_OUTCOME && '…'}</code></p>`}</td>
      <td>${stepMark(step)}${retried && html`<p class="note" title="${retried}">attempt ${step.attempts}</p>`}</td>
      <td class="wide">${span(step, record, step.state === 'failed' ? 'bad' : step.kind === 'timer' && 'wait')}</td>
      <td class="n">${step === slowest ? html`<b>${elapsed(step)}</b><p class="note">slowest</p>` : elapsed(step)}</td>
    </tr>`
}

// record: { created, ended, steps }, with results as JSON text. childPage(id) is the URL of a child.
export function stepsSection(record, note, childPage, firstNumber = 1) {
  const slowest = slowestOf(record.steps)
  const columns = [['Step'], ['State'], ['Timeline', 'wide'], ['Duration', 'n']]
  return section('Steps', note, table('record-steps', columns,
    record.steps.map((step, n) => stepRow(step, firstNumber + n, { record, slowest, childPage }))))
}

export const signalsSection = ({ signals }) => section('Signals', '', table('signals',
  [['Signal'], ['Sent by'], ['Value', 'wide'], ['Received', 'n']], signals.map(({ name, sender, value, at }) => html`
    <tr><td class="name"><b>${name}</b></td><td class="name">${sender}</td>
      <td class="wide fill clip"><code>${value}</code></td><td class="n">${time(at)}</td></tr>`)))

const MAX_NAMED = 30

// Names the steps with these numbers, for a dialog.
export function namedSteps(steps, numbers) {
  const names = numbers.slice(0, MAX_NAMED).map((number) => `${number}. ${nameOf(steps[number - 1] ?? { kind: 'step' })}`)
  return `${names.join(', ')}${numbers.length > MAX_NAMED ? ` and ${numbers.length - MAX_NAMED} more` : ''}`
}

// What running a workflow again means, on every page.
export function runAgainMessage(steps, first) {
  const numbers = steps.map((_, n) => n + 1).slice(first - 1).filter((number) => !steps[number - 1].undoes)
  return numbers.length ? `These steps run again, with new idempotency keys: ${namedSteps(steps, numbers)}.` : 'No step runs again.'
}
