// Task: state, error, value or arguments, history and actions.
import { html } from '../lib/html.js'
import {
  ago, argumentsOf, celeryCall, clock, exact, formatDuration, formatTime, indentedJson, line, parseError, shellQuote,
  valuePreview, placeOf,
} from '../lib/format.js'
import { icon, state as mark } from '../lib/icons.js'
import { button, details, pageHeader, section, waitReason } from '../lib/components.js'
import {
  cancelTask, deleteTask, editTask, moveTask, requeueTask, rerunMessage, rerunTask, undoCancellation,
} from '../lib/actions/task-actions.js'
import '../lib/tasks/output.js'
import '../lib/tasks/traceback.js'
import '../lib/tasks/timeline.js'
import { get, read } from '../lib/api.js'
import { canReadAll, now } from '../lib/cluster.js'
import { groupOf } from '../lib/failures.js'
import { describeEvent, queueOfEvent, tokensOf } from '../lib/events.js'
import { dependencyGraph } from '../lib/tasks/dependencies.js'
import { baseQueue, hasEnded, isSchedules } from '../lib/model.js'
import { scheduleLink } from '../lib/schedules.js'
import { errorPage, queuePage, recordPage, taskPage } from '../lib/navigation/routes.js'
import { recordsOrNone } from '../lib/history.js'
import { sendSignal } from '../lib/workflows/signals.js'
import { progressOf, statusOf, workflowOf } from '../lib/workflows/workflow-list.js'
import {
  cancelWorkflow, forkWorkflow, resumeWorkflow, signalsOf, stuckNotice,
  timelineSection, workflowBreadcrumb, workflowButtons, workflowFacts,
} from '../lib/workflows/workflows.js'
import { attemptsOfTask, logsSection } from '../lib/tasks/logs.js'
import { headerList, retryPolicyOf, undoButton } from '../lib/tasks/facts.js'
import { isTopic } from '../lib/topics.js'
import { Page } from '../lib/page.js'

const MAX_DEPENDENTS = 5
const MAX_DEPENDENCIES = 50 // ids per URL
const MANY_STEPS = 1000

const breadcrumbOf = (base, state) => html`
  <a href="queues.html">Queues</a><span>/</span><a href="${queuePage(base, state)}">${base}</a>`
const titleOf = (name, id) => html`${name} <span class="id">${id}</span>`

const MAX_SHOWN_BYTES = 2 ** 20 // of a larger value, the page shows the size and the beginning
const indented = (value) => indentedJson(value, 4).replaceAll('\n', '\n    ')

const jsonOf = (value, indent) => (value === null || value === undefined ? '' : indentedJson(value, indent))

const errorSection = (task, similar, isRaw) => {
  const { type, message, traceback } = parseError(task.err)
  return html`
    <section class="section error" aria-labelledby="error">
      <header>
        <h2 id="error">${type || message}</h2>
        ${traceback && html`
          <button class="bare raw" type="button" data-action="toggleRaw" aria-pressed="${isRaw}">Raw text</button>`}
      </header>
      ${type && html`<p class="message">${message}</p>`}
      ${traceback && html`<rq-traceback></rq-traceback>`}
      ${similar && similar.tasks > 1 && html`<p class="similar">${icon('failed')}
        <span>${exact(similar.tasks - 1)} more with this error since ${formatTime(similar.first, now())}.</span>
        <a href="${errorPage(similar.origin, similar.error)}">View all</a></p>`}
    </section>`
}

const call = (name, named) => html`${name}(${named.map(([field, args]) => html`
    <span>${field}=</span>${indented(args)},`)}\n)`

// Whether a task is neither a job, a workflow nor a Celery task. It is then shown as it is stored.
const isPlain = ({ kind, value }) => !kind && !celeryCall(value)

function valueSection(task, name) {
  const named = !isPlain(task) && argumentsOf(task.value)
  const called = celeryCall(task.value)
  if (called) return section('Arguments', '', html`<pre class="call" tabindex="0">${name}(${called.args})</pre>`)
  if (task.value_b64 !== undefined) {
    return section('Value', `${exact(atob(task.value_b64).length)} bytes, in Base64`,
      html`<pre class="call cut" tabindex="0">${task.value_b64}</pre>`)
  }
  const plain = () => (task.value === undefined ? valuePreview(task) : indentedJson(task.value, 4))
  return section(named ? 'Arguments' : 'Value', '', html`
    <pre class="call" tabindex="0">${named ? call(name, named) : plain()}</pre>`)
}

const resultSection = (task) => section('Result', `retained until ${formatTime(task.at, now())}`, html`
  <pre class="call" tabindex="0">${task.value_size
    ? `Arguments and result together are too large to show: ${line('raftq get', [task.id])}`
    : indentedJson(task.result?.value ?? null, 4)}</pre>`)

// If some dependents are not shown, the command lists them all.
function dependencySection(data) {
  const hasDependents = data.dependents.tasks.length > 0
  const title = data.dependencies.length ? `Dependencies${hasDependents ? ' and dependents' : ''}` : 'Dependents'
  return section(title, '', html`
    ${dependencyGraph(data)}
    ${data.dependents.next
      && html`<rq-command line="raftq task list --after ${shellQuote(data.task.id)}"></rq-command>`}`)
}

// Consecutive heartbeats collapse into the last one: a running job reports progress and renews its lease.
const isHeartbeat = (event) => ['changed', 'renewed'].includes(event?.kind)
const condensed = (events) => events.filter((event, n) =>
  !(isHeartbeat(event) && isHeartbeat(events[n + 1]) && event.by === events[n + 1].by))

// A workflow is claimed and released for each of its waits, which its timeline shows better.
const ROUTINE = ['claimed', 'released', 'renewed', 'changed', 'arrived', 'retried']
const withoutRoutine = ({ events, since }) => ({ events: events.filter(({ kind }) => !ROUTINE.includes(kind)), since })

function eventRow(event) {
  const parts = describeEvent(event, now())
  return html`<li><time>${clock(event.at)}</time><p><b>${event.kind}</b>${parts.length > 0 && ': '}${parts}</p></li>`
}

const historySection = ({ events, since }, created) => section('History', '', html`
  ${events.some(({ kind }) => kind === 'claimed') && html`<rq-timeline></rq-timeline>`}
  <ol class="history">${condensed(events).reverse().map(eventRow)}</ol>
  ${created < since
    && html`<p class="note foot">Events before ${formatTime(since, now())} are no longer retained.</p>`}`)

// The attempts for the timeline, each from a claim to its end.
function timelineOf({ events }, isOver) {
  const attempts = []
  for (const event of events) {
    if (event.kind === 'claimed') attempts.push({ at: event.at, ms: 0, isFailed: false, isOpen: true })
    const last = attempts.at(-1)
    if (!last?.isOpen || event.kind === 'claimed') continue
    last.ms = event.at - last.at
    last.isOpen = isHeartbeat(event)
    last.isFailed = ['retried', 'failed', 'expired'].includes(event.kind)
  }
  const to = isOver ? events.at(-1).at : now()
  for (const each of attempts) if (each.isOpen) each.ms = to - each.at
  return { from: events[0].at, to, attempts }
}

// A job that was dead-lettered immediately has run once, although its attempt count is 0.
const attemptsOf = (task) => task.attempt || (task.err && !isPlain(task) ? 1 : 0)

// A deleted task, whose history the node still retains.
function gone({ history }) {
  const [first, last] = [history.events[0], history.events.at(-1)]
  const base = baseQueue(queueOfEvent(last))
  const by = describeEvent(last, now())
  const state = mark(last.kind === 'done' ? 'finished' : 'cancelled', last.kind)
  return html`
    ${pageHeader({
      breadcrumb: breadcrumbOf(base),
      title: titleOf(base.split('/').at(-1), last.id),
      message: html`${state} ${ago(last.at, now())}${by.length > 0 && ', '}${by}`,
    })}
    ${historySection(history, first.kind === 'inserted' ? first.at : 0)}`
}


const SUMMARIES = {
  failed: (task) => {
    const n = attemptsOf(task)
    return `${n ? `after ${exact(n)} ${n === 1 ? 'attempt' : 'attempts'}, ` : ''}${ago(task.modified, now())}`
  },
  waiting: (task) => `for ${formatDuration(now() - task.at)}:`,
  scheduled: (task) => `for ${formatTime(task.at, now())}:`,
  retrying: (task) => `at ${formatTime(task.at, now())}:`,
  blocked: () => 'because',
  suspended: () => '',
  running: (task) =>
    `${task.claimed_at ? `for ${formatDuration(now() - task.claimed_at)}, ` : ''}by ${placeOf(task.claimant)}`,
  finished: (task) => ago(task.modified, now()),
  cancelled: (task) => (hasEnded(task)
    ? `${ago(task.modified, now())}: ${task.cancelled}`
    : `while ${placeOf(task.claimant)} was running it; it has not stopped yet`),
}

class Task extends Page {
  isRaw = false
  taskId = this.params.get('id') ?? ''
  address = `/v1/tasks/${encodeURIComponent(this.taskId)}`
  actions = {
    requeue: () => requeueTask(this.data.task),
    edit: () => editTask(this.data.task),
    move: () => moveTask(this.data.task),
    cancel: () => cancelTask(this.data.task),
    delete: () => deleteTask(this.data.task),
    rerun: () => (isTopic(this.data.base) ? rerunMessage : rerunTask)(this.data.task),
    undo: () => undoCancellation(this.data.task),
    signal: (value) => sendSignal(this.data.workflow, JSON.parse(value)[1]),
    resume: () => resumeWorkflow(this.data.workflow),
    fork: () => forkWorkflow(this.data.workflow),
    cancelWorkflow: () => cancelWorkflow(this.data.workflow),
  }

  // The request scans all events, so it is cached per version.
  async historyOf({ version }) {
    if (this.known?.version !== version) {
      this.known = { version, history: await get(`${this.address}/events`) }
    }
    return this.known.history
  }

  // A search makes the node write its history at once, so renewals and progress reports do not repeat it.
  async attemptsOf(task) {
    const key = `${task.created} ${task.claims} ${task.state === 'running' ? '' : task.version}`
    if (this.ended?.key !== key || !this.ended.attempts) {
      this.ended = { key, attempts: task.version ? await attemptsOfTask(task) : [] }
    }
    return this.ended.attempts
  }

  // Who has cancelled or deleted a kept task: by its record, or without a history, by the event that has ended it.
  async cancellerOf(task, { events }) {
    if (task.state !== 'cancelled' || !hasEnded(task)) return ''
    if (this.cancelled?.version !== task.version) {
      const [record] = await recordsOrNone({ id: task.id, until: task.modified + 1, since: task.modified }, 1)
      this.cancelled = { version: task.version, record }
    }
    const end = this.cancelled.record ?? events.findLast(({ to }) => to === task.queue) ?? {}
    const by = end.kind !== 'done' && end.by // a holder only carries the cancellation out
    return [by && `by ${placeOf(by)}`, tokensOf(end)].filter(Boolean).join(', ')
  }

  // The request reads the journal. One that is long, or has ended, is read again only when the task has changed.
  async workflowOf({ id, version }, state) {
    const { workflow: known, version: knownVersion } = this.journal ?? {}
    const isSettled = known?.ended || (known?.steps?.length > MANY_STEPS && state !== 'running')
    if (!isSettled || knownVersion !== version || known.state !== state) {
      try {
        this.journal = { version, workflow: await workflowOf(id) }
      } catch (error) {
        if (error.code !== 'unavailable') throw error
      }
    }
    this.isPolled ||= !!this.journal?.workflow && state === 'running'
    return this.journal?.workflow
  }

  // Of dependencies that the token cannot read, only the ids are known.
  async dependenciesOf({ after }) {
    const ids = after.slice(0, MAX_DEPENDENCIES)
    const { tasks } = await read('/v1/tasks', { id: ids, omit_values: true })
    return ids.map((id) => tasks.find((task) => task.id === id) ?? { id })
  }

  async load() {
    try {
      return await this.loadTask()
    } catch (error) {
      if (error.code !== 'task_not_found') throw error
      const [record] = await recordsOrNone({ id: this.taskId }, 1)
      if (record && this.isConnected) location.replace(recordPage(record))
      const history = await get(`${this.address}/events`)
      if (!history.events.length) throw error
      return { history, state: 'finished' }
    }
  }

  async loadTask() {
    const task = await read(this.address, { max_value_bytes: MAX_SHOWN_BYTES }, { isExact: true })
    const history = await this.historyOf(task)
    const base = baseQueue(task.queue)
    const { state } = task
    // The reason contains times.
    this.isPolled = ['waiting', 'scheduled', 'retrying', 'blocked', 'suspended'].includes(state)
    const reason = this.isPolled && await read(`${this.address}/reason`)
    const dependencies = state === 'blocked' ? await this.dependenciesOf(task) : []
    const dependents = await read('/v1/tasks', { after: task.id, limit: MAX_DEPENDENTS, omit_values: true })
    const similar = state === 'failed' && !task.cancelled && await groupOf(task)
    const isJob = !!(task.kind || task.key || task.after_needs)
    const workflow = task.kind === 'workflow' && await this.workflowOf(task, state)
    const attempts = await this.attemptsOf(task)
    const policy = !workflow && await retryPolicyOf(task)
    const canceller = !workflow && await this.cancellerOf(task, history)
    return {
      task, history, attempts, policy, canceller, state, reason, similar, dependencies, dependents, base, isJob,
      workflow,
    }
  }

  view(data) {
    const { task, history, state, reason, base, workflow } = data
    if (!task) return gone(data)
    const name = celeryCall(task.value)?.name ?? base.split('/').at(-1)
    if (workflow) return this.workflowView(data, name)
    return html`
      ${pageHeader({
        breadcrumb: breadcrumbOf(base, state),
        title: titleOf(name, task.id),
        message: html`${state === 'failed' && task.cancelled ? mark(state, 'failed') : mark(state)} ${
          SUMMARIES[state](task)}${data.canceller && ` (${data.canceller})`} ${reason && waitReason(reason)}`,
        actions: this.buttonsFor(state, task, base),
      })}
      <div class="two job">
        <div>
          <div>${task.err && errorSection(task, data.similar, this.isRaw)}${
            state === 'finished' && resultSection(task)}</div>
          <div>${logsSection(data.attempts, task.kind && task.err)}</div>
          ${task.kind && html`<rq-output></rq-output>`}
          ${valueSection(task, name)}
          ${(data.dependencies.length > 0 || data.dependents.tasks.length > 0) && dependencySection(data)}
          ${historySection(history, task.created)}
        </div>
        <aside class="section" aria-label="Details">
          ${taskDetails(data)}
          <h3>CLI equivalent</h3>
          <rq-command line="${line('raftq get', [task.id])}"></rq-command>
        </aside>
      </div>`
  }

  // Each optional part has a wrapper, so that the elements with a state of their own keep their positions.
  workflowView(data, name) {
    const { task, history, state, reason, base, workflow } = data
    const isStuck = !!workflow.waits?.problem
    const isHeldUp = reason && ['waiting', 'blocked'].includes(workflow.state)
    // The status of a workflow that is being cancelled already has the reason.
    const why = isHeldUp && (workflow.status.startsWith('cancelling')
      ? waitReason({ ...reason, text: '' })
      : html`: ${waitReason(reason)}`)
    // A workflow that had not started has no journal, and was cancelled by its last change.
    const canceller = workflow.state === 'cancelled' && (workflow.cancelled_by
      ?? (!task.claims && history.events.at(-1)?.by))
    return html`
      ${pageHeader({
        breadcrumb: workflowBreadcrumb(base),
        title: titleOf(name, workflow.key || task.id),
        message: html`${statusOf(workflow)}${why}${canceller && ` by ${placeOf(canceller)}`}`,
        actions: workflowButtons(workflow, task),
      })}
      <div>
        ${isStuck && stuckNotice(workflow, reason)}
        ${workflowFacts(workflow, {
          'Next attempt': state === 'retrying' && formatTime(workflow.waits?.failing?.at ?? task.at, now()),
          Progress: progressOf(workflow),
          Schedule: scheduleLink(base, task),
        })}
        ${task.err && !isStuck && state !== 'retrying' && errorSection(task, data.similar, this.isRaw)}
      </div>
      <div>${timelineSection(workflow, workflow.truncated && 'incomplete')}</div>
      <rq-output></rq-output>
      <div>${logsSection(data.attempts, task.err, workflow)}</div>
      ${signalsOf(workflow, jsonOf)}
      <div class="halves">
        <div>${valueSection(task, name)}${state === 'finished' && resultSection(task)}${headerList(task)}</div>
        <div>
          ${(data.dependencies.length > 0 || data.dependents.tasks.length > 0) && dependencySection(data)}
          ${historySection(withoutRoutine(history), task.created)}
          <rq-command line="${line('raftq get', [task.id])}"></rq-command>
        </div>
      </div>`
  }

  afterRender() {
    const { task, history, state, workflow } = this.data
    const traceback = this.querySelector('rq-traceback')
    if (traceback) {
      traceback.text = parseError(task.err).traceback
      traceback.raw = this.isRaw
    }
    const timeline = this.querySelector('rq-timeline')
    if (timeline) timeline.timeline = timelineOf(history, ['failed', 'finished', 'cancelled'].includes(state))
    const steps = this.querySelector('rq-workflow-timeline')
    if (steps) {
      steps.timeline = { workflow, from: task.created, to: workflow.ended || now(), json: (value) => jsonOf(value, 2) }
    }
    const output = this.querySelector('rq-output')
    if (output) {
      output.task = { id: task.id, version: task.version, isRunning: state === 'running', steps: workflow?.steps }
    }
    if (workflow) this.selectMenu('workflows')
  }

  buttonsFor(state, { queue, value, key, cancelled }, base) {
    if (this.data.task.kind === 'workflow') return [] // its journal cannot be read now, or not with this token
    const back = `delete:${queue} insert:${base}`
    const editing = state === 'failed' ? `change:${queue} ${back}` : `change:${queue}`
    const edit = value !== undefined && button('edit', 'Edit', { key: 'e', requires: editing })
    const away = button('move', 'Move', { requires: `delete:${queue}` })
    const gone = button('delete', 'Delete', { kind: 'danger', requires: `delete:${queue}` })
    const stop = this.data.isJob && button('cancel', 'Cancel', { kind: 'danger', requires: `change:${queue}` })
    const rerun = button('rerun', 'Rerun', {
      key: 'r', requires: key ? `insert:${base} change:${base}` : `insert:${base}`,
    })
    // Nodes refuse other changes.
    if (isSchedules(queue)) return [html`<a class="button" href="schedules.html">Schedules</a>`, gone]
    // Also a failed child, which cannot be requeued.
    if (cancelled) return hasEnded({ queue }) && [undoButton(this.data.task), rerun, gone]
    if (state === 'retrying' && isTopic(queue)) return [edit, stop, gone] // it waits for a subscriber
    return {
      failed: [button('requeue', 'Requeue', { key: 'r', kind: 'primary', requires: back }), edit, away, stop, gone],
      waiting: [edit, away, stop, gone],
      blocked: [edit, stop, gone],
      scheduled: [
        button('requeue', 'Requeue', { key: 'r', kind: 'primary', requires: `change:${queue}` }), edit, stop, gone,
      ],
      running: stop || button('cancel', 'Cancel', { kind: 'danger', requires: `delete:${queue}` }),
    }[state === 'retrying' ? 'scheduled' : state] ?? [rerun, gone]
  }

  notFound() {
    return pageHeader({
      title: `Task ${this.taskId} not found`,
      message: `It ended some time ago, or the ID is wrong${canReadAll() ? '' : ', or your token cannot read it'}.`,
      actions: html`<a class="button" href="queues.html">Queues</a>`,
    })
  }

  toggleRaw() {
    this.isRaw = !this.isRaw
    this.rerender()
  }
}

const taskDetails = ({ task, base, state, policy }) => html`
  ${details({
    Progress: progressOf({ progress: task.job_header?.progress }),
    Queue: isPlain(task)
      ? html`<a href="${queuePage(base, state)}">${task.queue}</a>`
      : html`<a href="${queuePage(base)}">${base}</a>`,
    Key: task.key && `${task.key}${task.replaced ? ' (a later task has it now)' : ''}`,
    Parent: task.parent && html`<a class="id" href="${taskPage(task.parent)}">${task.parent}</a>`,
    Schedule: scheduleLink(base, task),
    Group: task.group,
    Inserted: formatTime(task.created, now()),
    Modified: formatTime(task.modified, now()),
    Attempts: exact(attemptsOf(task)),
    'Retry policy': policy,
    Claims: exact(task.claims),
    'Expired leases': task.expired_leases > 0 && exact(task.expired_leases),
    Priority: task.priority !== 0 && exact(task.priority),
    Cost: task.cost && Object.entries(task.cost).map(([unit, amount]) => `${exact(amount)} ${unit}`).join(', '),
    Version: exact(task.version),
  })}
  ${headerList(task)}`

customElements.define('rq-task', Task)
