// The steps of a job: what it has done, and for whose answer it waits. Source: client/raftq/jobs/workflows/steps.py, signals.py.
import { html } from './html.js'
import { count, moment, word } from './format.js'
import { section, table } from './page.js'
import { queuePage } from './screens.js'
import { ask, checkValue, valueField, valueOf } from './ask.js'
import { modify, parse } from './api.js'
import { told } from './progress.js'

const MAX_RESULT = 200 // characters that have room
const KEPT_MS = 365 * 86_400_000 // an answer that the job has not read
const OPEN = ';gc=1'

const isRow = (step) => typeof step?.call === 'string' // whoever may insert there can write any value
export const stepsOf = (task) => [task.value?.['#']?.steps].flat().filter(isRow)

// An open question is a task in QUEUE/ask=NAME;gc=1. -> NAME, or undefined for any other task
export const questionOf = ({ queue = '' }) => queue.match(/\/ask=([^/;]+);gc=1$/)?.[1]
export const answeredQueue = (queue) => queue.slice(0, -OPEN.length) + ';gc=0'

const questionRow = ({ name, scheduled }) => html`
  <tr>
    <td class="fill"><a class="cover" href="${queuePage(name)}">${questionOf({ queue: name })}</a>
      <span class="note">of ${name.split('/ask=')[0]}</span></td>
    <td class="n">${count(scheduled)}</td>
  </tr>`

// The questions for which jobs wait, among the rows of all queues.
export function questionsSection(queues) {
  const open = queues.filter(({ name, scheduled }) => scheduled && questionOf({ queue: name }))
  return open.length > 0 && section('Open questions', '', table('questions', [['Question'], ['Jobs that wait', 'n']], open.map(questionRow)))
}

function becameOf({ result, error, until, parts, count }, now) {
  if (error) return html`<span class="state failed">failed</span> ${String(error).split('\n')[0]}`
  if (until > now) return `${parts ? `waits for ${count} parts` : 'waits'}, until ${moment(until, now)}`
  const text = result === undefined ? '' : JSON.stringify(result)
  return text.length > MAX_RESULT ? `${text.slice(0, MAX_RESULT)}…` : text
}

// again(n): the press that runs the job again from this step.
export const stepsSection = (steps, now, again, isRunning) => section('Steps', '', html`
  <ol class="story steps">${steps.map((step, n) => html`
    <li><time>${n + 1}</time><p><b>${step.call}</b> ${becameOf(step, now)}</p>${again(n + 1)}</li>`)}
    ${isRunning && html`<li><time>${steps.length + 1}</time><p>running: it is shown when it has a result</p></li>`}
  </ol>`)

// Asks for the answer to a question, and sends it as `raftq send` does. -> whether it was sent
export async function answer(question, job) {
  const { id, version, queue } = question
  const name = questionOf(question)
  const command = (form) => `raftq send ${word(job)} ${word(name)} ${word(valueOf(form))}`
  const form = await ask({
    title: `Answer “${name}”`,
    says: 'The job goes on with this value. A question has one answer.',
    fields: valueField(true),
    check: checkValue,
    commands: (given) => [command(given)],
    press: 'Send the answer',
  })
  if (!form) return
  const change = { id, version, queue: answeredQueue(queue), delay_ms: KEPT_MS, value: { answer: parse(form.get('value')) } }
  await told(() => modify({ changes: [change] }), `“${name}” is answered`, command(form))
}
