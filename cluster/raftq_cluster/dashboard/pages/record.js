// One record of the job history: its outcome, arguments, steps, signals and attempts.
import { html } from '../lib/html.js'
import { exact, formatElapsed, formatTime, indentedJson, line, parseError, shellQuote, placeOf } from '../lib/format.js'
import { queue as queueName, state } from '../lib/icons.js'
import { button, details, notice, pageHeader, section, table } from '../lib/components.js'
import { rerunMessage, undoCancellation } from '../lib/actions/task-actions.js'
import { rerun } from '../lib/actions/verbs.js'
import { ApiError, preview, read, SHORT_VALUES } from '../lib/api.js'
import { now } from '../lib/cluster.js'
import { elapsed, functionOf, headlineOf, searchHistory, stateMark } from '../lib/history.js'
import { hasEnded } from '../lib/model.js'
import { historyPage, recordPage, taskPage } from '../lib/navigation/routes.js'
import { repeatedStepsMessage, time } from '../lib/workflows/steps.js'
import { signalsOf, timelineSection, workflowBreadcrumb, workflowFacts } from '../lib/workflows/workflows.js'
import { tokensOf } from '../lib/events.js'
import { scheduleLink } from '../lib/schedules.js'
import { logsSection } from '../lib/tasks/logs.js'
import { headerList, retryPolicyOf, undoButton } from '../lib/tasks/facts.js'
import { isTopic } from '../lib/topics.js'
import { progressOf } from '../lib/workflows/workflow-list.js'
import { Page } from '../lib/page.js'
import '../lib/tasks/traceback.js'

const MAX_RECORDS = 20 // of one id
const MARKS = { retried: 'warning', expired: 'gone', released: 'scheduled' }

const asText = (text = '') => text // the values of steps and signals are JSON text
const json = (value) => html`<pre class="call" tabindex="0">${indentedJson(value, 4)}</pre>`

// A truncated field is the start of its JSON text.
function contents(title, record, name) {
  const isCut = record.truncated?.includes(name)
  const value = name === 'value' ? record.value ?? record.value_b64 : record.result
  return value !== undefined && section(title, isCut ? 'truncated' : record.value_b64 && name === 'value' && 'Base64',
    isCut ? html`<pre class="call cut" tabindex="0">${value}…</pre>` : json(value))
}

function errorSection({ error }) {
  const { traceback } = parseError(error)
  return section('Error', '', html`<p class="message">${headlineOf(error)}</p>
    ${traceback && html`<rq-traceback></rq-traceback>`}`)
}

const whenAndWhere = ({ started, worker }) =>
  [started && time(started), placeOf(worker)].filter(Boolean).join(', ')

// Where an attempt lies between the job's creation and its end.
function span({ started, ended }, record, kind) {
  const share = (ms) => (98 * ms) / Math.max(1, record.ended - record.created)
  const start = started || ended
  return html`<svg class="span" width="160" height="12" aria-hidden="true">
    <rect class="base" y="5" width="100%" height="2"/>
    <rect class="${kind}" x="${share(start - record.created)}%"
      width="${Math.max(2, share(ended - start))}%" height="12" rx="2"/></svg>`
}

const attemptsSection = (record, attempts) => attempts.length > 0 && section('Attempts', '', table('attempts',
  [['Outcome'], ['Timeline', 'wide'], ['Duration', 'n']],
  attempts.map((attempt) => html`
    <tr>
      <td class="name fill">${state(MARKS[attempt.outcome] ?? attempt.outcome, attempt.outcome)}
        <p class="note">${whenAndWhere(attempt)}</p>
        ${attempt.reason && html`<p>Snoozed: ${attempt.reason}</p>`}
        ${attempt.error && html`<p><code>${headlineOf(attempt.error)}</code></p>`}</td>
      <td class="wide">${span(attempt, record,
        ['failed', 'retried', 'expired'].includes(attempt.outcome) && 'bad')}</td>
      <td class="n">${elapsed(attempt)}</td>
    </tr>`)))

const relatedFacts = (record, others) => ({
  Schedule: scheduleLink(record.queue, record),
  'Results of': record.parents?.map((id) => html`<p><a class="id" href="${recordPage({ id })}">${id}</a></p>`),
  Actions: record.actions?.map((action) => html`
    <p>${action.kind} ${formatTime(action.at, now())}, ${tokensOf(action)}</p>`),
  'Kept until': formatTime(record.expires, now(), false),
  'Same id': others.length > 0 && others.map((other) => html`
    <p><a href="${recordPage(other)}">${other.state} ${formatTime(other.ended, now())}</a></p>`),
})

// The stored job, unless it has changed since this record.
const asEnded = ({ record, task }) => (task?.modified === record.ended ? task : null)

const jobDetails = ({ record, task, policy, others }) => details({
  Progress: progressOf({ progress: asEnded({ record, task })?.job_header?.progress }),
  Function: html`<a href="${historyPage({ path: record.queue })}">${queueName(record.queue)}</a>`,
  Key: record.key && html`<a href="${historyPage({ key: record.key })}">${record.key}</a>`,
  Parent: record.parent && html`<a class="id" href="${taskPage(record.parent)}">${record.parent}</a>`,
  Group: record.group,
  Priority: record.priority,
  Enqueued: time(record.created),
  'Queue time': elapsed({ started: record.created, ended: record.attempts?.[0]?.started }),
  Ended: time(record.ended),
  'Retry policy': policy && `${policy} (the current setting)`,
  ...relatedFacts(record, others),
})

const resultOf = (record) => html`${contents('Result', record, 'result')}
  ${record.result_omitted && section('Result', '', html`<p class="note">Not recorded: ${record.result_omitted}</p>`)}`

function summary(record) {
  const attempts = record.is_workflow ? 0 : record.attempts?.filter(({ outcome }) => outcome !== 'released').length
  const parts = [
    `${formatElapsed(record.ended - record.created)} after it was enqueued`,
    attempts > 1 && `in ${exact(attempts)} attempts`,
    record.by && `by ${placeOf(record.by)}`,
    tokensOf(record),
    record.reason && `reason: ${record.reason}`,
  ]
  return html`${stateMark(record)} ${time(record.ended)}, ${parts.filter(Boolean).join(', ')}.`
}

// The job of a record, if it is still stored.
async function storedJob({ id, created }) {
  const { tasks: [task] } = await read('/v1/tasks', { id, ...SHORT_VALUES }, { isExact: true })
  return task?.created === created ? task : null
}

// Why the node would refuse a rerun, if the record suggests that it might.
const rerunRefusal = ({ id, cursor, truncated, parents }) => (truncated || parents)
  && preview('/v1/rerun', { id, record: cursor }).then(() => '', ({ code, message }) => code === 'invalid' && message)

// Whether the job itself can still run, so that a rerun could do its work twice.
const isOpen = (task) => !!task && !hasEnded(task)

function buttonsOf({ record, task, refusal }) {
  const kind = record.is_workflow ? 'workflow' : 'job'
  const label = isOpen(task) && task.state === 'failed'
    ? `Open the ${kind} to requeue${record.is_workflow ? ' or fork' : ''} it`
    : `Open the ${kind}`
  return [
    undoButton(asEnded({ record, task })),
    task && html`<a class="button ${isOpen(task) && 'primary'}" href="${taskPage(task.id)}">${label}</a>`,
    !refusal && !(record.is_workflow && isOpen(task))
      && button('rerun', 'Rerun', { key: 'r', requires: `insert:${record.queue}` }),
  ]
}

const rerunRecord = ({ record, task }) => ({
  dialog: {
    title: `Rerun ${functionOf(record)}?`,
    message: (record.steps?.length > 0
      ? `This starts a new workflow. ${
        repeatedStepsMessage({ steps: record.steps, truncated: record.truncated?.includes('steps') }, 1)}`
      : 'This enqueues a new job with the arguments of this record. It repeats all of the work.')
      + (isOpen(task) ? ` The original is still stored (${task.state}), and can run too.` : ''),
    submit: 'Rerun',
  },
  commands: () => [line('raftq rerun', [record.id], `--record ${shellQuote(record.cursor)}`)],
  async run(run) {
    const id = await rerun(run.write, record.id, { record: record.cursor })
    run.nextPage = taskPage(id)
    return `Enqueued as ${id}`
  },
})

class Record extends Page {
  jobId = this.params.get('id') ?? ''
  actions = {
    rerun: () => (isTopic(this.data.record.queue) ? rerunMessage(this.data.record) : rerunRecord(this.data)),
    undo: () => undoCancellation(this.data.task),
  }

  // A cursor begins with the time at which its record ended.
  async recordAt(at, newest) {
    const isThere = ({ cursor }) => cursor === at
    const until = parseInt(at, 10) + 1
    return newest.find(isThere) ?? (await searchHistory({ id: this.jobId, until }, MAX_RECORDS)).records.find(isThere)
  }

  async load() {
    const { records } = this.jobId ? await searchHistory({ id: this.jobId }, MAX_RECORDS) : { records: [] }
    const at = this.params.get('at')
    const record = at && records.length ? await this.recordAt(at, records) : records[0]
    if (!record) {
      const detail = `The history has no ${at ? 'such ' : ''}record of ${this.jobId}`
      throw new ApiError({ code: 'not_found', detail })
    }
    const [task, refusal, policy] = await Promise.all([storedJob(record), rerunRefusal(record), retryPolicyOf(record)])
    return { record, task, refusal, policy, others: records.filter((other) => other !== record) }
  }

  notFound({ message }) {
    return pageHeader({
      title: 'No record',
      message: html`${message}. It has expired, or <a href="${taskPage(this.jobId)}">the job</a> has not ended.`,
    })
  }

  view(data) {
    const { record, task, refusal, others } = data
    return html`
      ${pageHeader({
        breadcrumb: record.is_workflow
          ? workflowBreadcrumb(record.queue)
          : html`<a href="${historyPage({})}">History</a><span>/</span>
          <a href="${historyPage({ path: record.queue })}">${record.queue}</a>`,
        title: html`${functionOf(record)} <span class="id">${(record.is_workflow && record.key) || record.id}</span>`,
        message: summary(record),
        actions: buttonsOf({ record, task, refusal }),
      })}
      ${refusal && html`<div class="notices">${notice('warning', 'No rerun', `${refusal}.`)}</div>`}
      ${record.is_workflow ? this.workflowView(record, others) : this.jobView(data)}`
  }

  jobView(data) {
    const { record } = data
    return html`
      <div class="two job">
        <div>
          ${record.error && errorSection(record)}
          ${logsSection(record.attempts, record.attempts && record.error)}
          ${contents('Arguments', record, 'value')}
          ${resultOf(record)}
          ${attemptsSection(record, record.attempts ?? [])}
        </div>
        <aside class="section" aria-label="Details">
          ${jobDetails(data)}
          ${headerList(record)}
          <h3>CLI equivalent</h3>
          <rq-command line="${this.command}"></rq-command>
        </aside>
      </div>`
  }

  // A workflow is claimed again after each wait. Only the claims whose leases expired are news.
  workflowView(record, others) {
    return html`
      ${workflowFacts(record, relatedFacts(record, others))}
      ${record.error && errorSection(record)}
      ${timelineSection(record, record.truncated?.includes('steps') && 'only the first steps were recorded')}
      ${signalsOf(record, asText)}
      ${logsSection(record.attempts, record.attempts && record.error, record)}
      <div class="halves">
        <div>${contents('Arguments', record, 'value')}${headerList(record)}</div><div>${resultOf(record)}</div>
      </div>
      ${attemptsSection(record, record.attempts?.filter(({ outcome }) => outcome === 'expired') ?? [])}
      <div class="section"><rq-command line="${this.command}"></rq-command></div>`
  }

  afterRender() {
    const { record } = this.data
    const traceback = this.querySelector('rq-traceback')
    if (traceback) traceback.text = parseError(record.error).traceback
    const steps = this.querySelector('rq-workflow-timeline')
    if (steps) steps.timeline = { workflow: record, from: record.created, to: record.ended, json: asText }
    if (record.is_workflow) this.selectMenu('workflows')
  }

  get command() { return `raftq history --id ${shellQuote(this.jobId)}` }
}

customElements.define('rq-record', Record)
