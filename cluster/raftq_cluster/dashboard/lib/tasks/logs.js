// The log lines of a job's attempts, from the job history.
import { html } from '../html.js'
import { clock, formatTime } from '../format.js'
import { section } from '../components.js'
import { get, node } from '../api.js'
import { now } from '../cluster.js'
import { recordPage } from '../navigation/routes.js'

const LINE = /^(\d{4}-\d\d-\d\dT[\d:]{8}(\.\d{3})Z) ([A-Z]+) (.*)/s
const SERIOUS = ['WARNING', 'ERROR', 'CRITICAL']

// The ended attempts of a task, oldest first; null if the history cannot be read now.
export async function attemptsOfTask({ id, created }) {
  const page = node.hasLeader && await get('/v1/history', { id, limit: 1 }).catch(() => null)
  if (!page) return null
  return [...page.records[0]?.attempts ?? [], ...page.attempts]
    .filter(({ ended }) => ended >= created) // an earlier task may have had this id
    .sort((a, b) => a.ended - b.ended)
}

// The last attempt with lines, or else the last one. A workflow's last attempt often only replays, and logs nothing.
export const lastLogged = (attempts) => attempts.slice(attempts.findLastIndex(({ log }) => log)).slice(0, 1)

// Any client can send a log, so a line can have another format.
function logLine(text) {
  const [, time, ms, level, message] = LINE.exec(text) ?? []
  const at = Date.parse(time)
  if (!at) return `${text}\n`
  return html`<span>${clock(at)}${ms}</span> ${SERIOUS.includes(level) ? html`<b>${level}</b>` : level} ${message}\n`
}

const attemptLog = ({ number, outcome, ended, log }) => html`
  <p class="note foot">Attempt ${number}: ${outcome} at ${formatTime(ended, now())}</p>
  <pre class="call log">${log.split('\n').map(logLine)}</pre>`

function whyNoLines(attempts, workflow) {
  if (!attempts) return 'The job history, which stores the log lines, cannot be read now.'
  if (!attempts.length) {
    return 'The job history, which stores the log lines, has no attempt of this job: it is off, or they were removed.'
  }
  const id = workflow?.steps?.findLast(({ child, state }) => child && state === 'failed')?.child
  if (id) {
    return html`The workflow itself has no lines. Its <a href="${recordPage({ id })}">failed child</a> has its own log.`
  }
  return html`No lines were stored. ${workflow && 'Each child has its own log. '}Lines need
    <code>raftq.App(…, logs="INFO")</code> and a logger whose level permits them.${
    attempts.some(({ outcome }) => outcome === 'expired') && ' An attempt whose lease has expired stores none.'}`
}

// Without lines, only a failed job has the section, which then says why.
export function logsSection(attempts, hasFailed, workflow, aside = '') {
  const logged = attempts?.filter(({ log }) => log).reverse() ?? []
  if (logged.length) {
    return section('Logs', aside || (logged.length > 1 && 'newest attempt first'), logged.map(attemptLog))
  }
  return !!hasFailed && section('Logs', '', html`<p class="note">${whyNoLines(attempts, workflow)}</p>`)
}
