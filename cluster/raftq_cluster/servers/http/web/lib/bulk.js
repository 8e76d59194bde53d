// Bulk actions, as in the CLI. Each action counts the tasks first and changes only those. It skips tasks that are
// claimed or have changed since.
import { html } from './html.js'
import { exact, line, shellQuote, tasks } from './format.js'
import { ApiError, isOutcomeUnknown, modify, read } from './api.js'
import { isServed, workers } from './cluster.js'
import { belongsTo } from './failures.js'
import { baseQueue, requeuedIn, resultQueue } from './model.js'
import { field, openDialog } from './dialog.js'
import { progress } from './progress.js'
import { requestCancel, workflowOf } from './workflows.js'

const MAX_LISTED = 100_000 // per action
const PROGRESS_AFTER = 10_000 // about a second of counting
const PAGE = 2000 // tasks per listing request
const BATCH = 1000 // tasks per modify
const CANARY_SIZE = 10
const POLL_MS = 1000

// A selection is { ids }, { queue } for all its tasks, or a failure group.
async function* pagesOf({ ids, queue }) {
  if (ids) return yield read('/v1/tasks', { id: ids, limit: ids.length, omit_values: true })
  for (let next = '0'; next;) {
    const page = await read('/v1/tasks', { queue, cursor: next, limit: PAGE, omit_values: true })
    next = page.next
    yield page
  }
}

// A long count shows its progress and can be stopped.
async function collect(selections) {
  const list = []
  let [scanned, toast] = [0, null]
  try {
    for (const each of selections) {
      for await (const page of pagesOf(each)) {
        const found = each.error ? page.tasks.filter(belongsTo(each)) : page.tasks
        list.push(...found.map(({ id, version, queue, origin, reason_code: code }) => // errors are long
          ({ id, version, queue, origin, needsFork: code === 'needs_fork' })))
        scanned += page.tasks.length
        if (scanned >= PROGRESS_AFTER) toast ??= progress({ total: 1 })
        toast?.add(0, `Counting: ${exact(scanned)} tasks scanned`)
        if (toast?.isStopped) return { list: [] }
        if (list.length >= MAX_LISTED) break
      }
    }
  } finally {
    toast?.discard()
  }
  if (!list.length) progress({ total: 0, done: () => 'No matching tasks remain' }).end()
  const message = list.length >= MAX_LISTED ? 'More tasks match: repeat the action for the rest.' : ''
  return { list: await withWorkflows(list.slice(0, MAX_LISTED)), message }
}

// Marks the workflows that have not ended. One task of a queue tells for all of them.
async function withWorkflows(list) {
  const samples = new Map(list.map(({ queue, id }) => [queue, id]))
  const queues = new Set()
  for (const [queue, id] of samples) {
    if (queue !== resultQueue(baseQueue(queue)) && await workflowOf(id)) queues.add(queue)
  }
  return list.map((task) => ({ ...task, isWorkflow: queues.has(task.queue) }))
}

const ifWorkflows = (list, text) => (list.some(({ isWorkflow }) => isWorkflow) ? ` ${text}` : '')
const withoutWorkflows = (list) => list.filter(({ isWorkflow }) => !isWorkflow)

// Counts the tasks and calls prompt(list, message). Returns { list, form }, without a form if there is nothing to do.
// If the count changed while the dialog was open, it prompts again, but only once: otherwise the user could never
// confirm while tasks keep failing.
async function confirmSelection(selections, prompt) {
  const first = await collect(selections)
  const form = first.list.length > 0 && await prompt(first.list, first.message)
  if (!form) return {}
  // A selection by id cannot grow, and each task is changed only at the version that was counted.
  if (selections.every(({ ids }) => ids)) return { list: first.list, form }
  const { list, message } = await collect(selections)
  if (list.length === first.list.length) return { list: first.list, form }
  const changed = `No changes made: the count changed from ${exact(first.list.length)} to ${exact(list.length)}.`
  return { list, form: list.length > 0 && await prompt(list, `${changed} ${message}`) }
}

// The node would refuse a whole batch that has a workflow which only a fork can continue.
function forkAdvice(list, selections) {
  const skipped = list.filter(({ needsFork }) => needsFork)
  const { ids, queue, error } = selections.find((each) => each.queue === skipped[0]?.queue) ?? selections[0]
  if (!skipped.length) return ''
  const command = ids ? line('raftq fork', [skipped[0].id]) : line('raftq fork', [queue], withError({ error }) || '--all')
  const which = skipped.length === 1 ? '1 workflow' : `${exact(skipped.length)} workflows`
  return `${which} cannot be retried, because no step would run again. Fork instead: ${command}`
}

const withError = ({ error }) => error && `--error ${shellQuote(error)}`
const requeue = (each, options = '') => (each.ids
  ? line('raftq requeue', each.ids, options)
  : line('raftq requeue', [each.queue], [withError(each) || '--all', options].filter(Boolean).join(' ')))
const rm = (each) => (each.ids
  ? line('raftq rm', each.ids)
  : ['raftq rm --queue', shellQuote(each.queue), withError(each)].filter(Boolean).join(' '))

// Changes or deletes the tasks that are still at the counted version. Returns how many.
async function apply(kind, parts) {
  let left = parts
  while (left.length) {
    try {
      await modify({ [kind]: left })
      break
    } catch (error) {
      if (error.code !== 'dependency') throw error
      const failed = new Set(error.failed.map(({ id }) => id))
      left = left.filter(({ id }) => !failed.has(id))
    }
  }
  return left.length
}

async function inBatches(kind, parts, toast, after = async () => '') {
  let end = ''
  try {
    for (let start = 0; start < parts.length && !toast.isStopped && !end; start += BATCH) {
      toast.add(await apply(kind, parts.slice(start, start + BATCH)))
    }
    end = await after()
  } catch (error) {
    if (!(error instanceof ApiError)) throw error
    end = isOutcomeUnknown(error)
      ? `The outcome of the remaining tasks is unknown: ${error.message}. Check them and try again.`
      : `${error.message}.`
  }
  return end
}

// Resets a task and moves it to its origin queue, unless `to` is given.
const reset = (to) => (task) =>
  ({ id: task.id, version: task.version, ...requeuedIn(to || task.origin || baseQueue(task.queue)) })

const some = (n, all) => (n < all ? `${n} of these ${all}` : all === 1 ? 'It' : 'All')

// Waits until the retried tasks have ended. Returns '' if all succeeded.
async function outcomeOf(canary, toast) {
  const ids = canary.map(({ id }) => id)
  while (!toast.isStopped) {
    const [{ tasks: left }, known] = await Promise.all([read('/v1/tasks', { id: ids, omit_values: true }), workers()])
    const failed = left.filter((task) => task.origin).length
    const busy = left.filter((task) => baseQueue(task.queue) === task.queue)
    const failedAgain = failed > 0 ? `${some(failed, canary.length)} failed again` : ''
    if (!busy.length) return failedAgain
    const unserved = busy.find(({ queue }) => !isServed(known, queue))
    toast.add(0, [
      failedAgain || `${canary.length - busy.length} of ${canary.length} completed`,
      unserved && `no worker is polling ${unserved.queue}`,
    ].filter(Boolean).join(', and '))
    await new Promise((resolve) => { setTimeout(resolve, POLL_MS) })
  }
  return ''
}

// The user can navigate away or dismiss the toast at any time.
async function reportOutcome(canary, toast) {
  const failedAgain = await outcomeOf(canary, toast)
  if (!toast.isStopped) toast.end(failedAgain ? `${failedAgain}.` : canary.length === 1 ? 'It completed.' : 'All completed.')
}

export async function retryTasks(selections) {
  const all = selections.map((each) => requeue(each))
  const runnable = (list) => list.filter(({ needsFork }) => !needsFork)
  const canary = (list) => line('raftq requeue', runnable(list).slice(0, CANARY_SIZE).map(({ id }) => id))
  const isOne = selections.length === 1 && selections[0].ids?.length === 1
  const { list, form } = await confirmSelection(selections, (found, message) => (isOne || !runnable(found).length ? new FormData() : openDialog({
    title: `Retry ${tasks(runnable(found).length)}`,
    message: `${message} Each task returns to its original queue, with its attempt count reset.`
      + ifWorkflows(found, `A workflow resumes at its failed step, and repeats no step that has succeeded. ${forkAdvice(found, selections)}`),
    fields: runnable(found).length > CANARY_SIZE && html`<fieldset><legend class="sr-only">Rollout</legend>
      <label><input type="radio" name="how" value="first" checked>${CANARY_SIZE} first, the rest if those succeed</label>
      <label><input type="radio" name="how" value="all">All at once</label></fieldset>`,
    commands: (values) => (values.get('how') === 'first' ? [canary(found)] : all),
    submit: `Retry ${tasks(runnable(found).length)}`,
  })))
  if (!form) return
  const changes = runnable(list).map(reset())
  const total = changes.length
  if (!total) {
    progress({ total, done: () => 'Nothing was retried' }).end(forkAdvice(list, selections))
    return
  }
  const single = (n) => (n ? `${list[0].id} requeued` : `${list[0].id} was modified concurrently: check it and try again`)
  const done = (n) => (isOne ? single(n) : `${tasks(n)} requeued`)
  const toast = progress({ total, done, command: all[0] })
  const first = form.get('how') === 'first' ? changes.splice(0, CANARY_SIZE) : []
  const outcome = async () => {
    const failedAgain = await outcomeOf(first, toast)
    return failedAgain && `${failedAgain}: the rest were not retried.`
  }
  const end = first.length ? await inBatches('changes', first, toast, outcome) : ''
  toast.end(end || await inBatches('changes', changes, toast))
  if (!isOne && total <= CANARY_SIZE) reportOutcome(changes, toast).catch(() => {}) // the outcome is optional
}

export async function move(selections) {
  const commands = (form) =>
    selections.map((each) => requeue(each, `--to ${shellQuote(form.get('to') || 'QUEUE')}`))
  const { list, form } = await confirmSelection(selections, (found, message) => openDialog({
    title: `Move ${tasks(found.length)}`,
    message: `${message} They keep their ids and values, and become ready immediately, with their attempt count reset.`
      + ifWorkflows(found, 'Workflows are skipped, because they would lose their journals.'),
    fields: field('Destination queue', 'to', '', `${baseQueue(found[0].queue)}/parked`),
    check: (values) => (/^\S+$/.test(values.get('to')) ? '' : 'Enter a queue name without spaces.'),
    commands,
    submit: `Move ${tasks(found.length)}`,
  }))
  if (!form) return
  const to = form.get('to')
  const toast = progress({ total: list.length, done: (n) => `${tasks(n)} moved to ${to}`, command: commands(form)[0] })
  toast.end(await inBatches('changes', withoutWorkflows(list).map(reset(to)), toast))
}

export async function remove(selections) {
  const { list, form } = await confirmSelection(selections, (found, message) => openDialog({
    title: `Delete ${tasks(found.length)}?`,
    message: `${message} Their values and tracebacks are deleted too, and tasks that need their success are cancelled. This cannot be undone.`
      + ifWorkflows(found, 'Workflows are cancelled instead, so that their compensations run.'),
    commands: () => (withoutWorkflows(found).length < found.length ? [] : selections.map(rm)),
    submit: `Delete ${tasks(found.length)}`,
    danger: true,
  }))
  if (!form) return
  const toast = progress({ total: list.length, done: (n) => `${tasks(n)} deleted${ifWorkflows(list, 'or cancelled')}` })
  const cancelWorkflows = async () => {
    for (const { id, isWorkflow } of list) {
      if (isWorkflow && !toast.isStopped) toast.add(Number((await requestCancel(id)).accepted))
    }
    return ''
  }
  const targets = withoutWorkflows(list).map(({ id, version }) => ({ id, version }))
  toast.end(await inBatches('deletes', targets, toast, cancelWorkflows))
}
