// Bulk actions, as in the CLI. Each action counts the tasks first and changes only those. It skips tasks that are
// claimed or have changed since.
import { html } from './html.js'
import { exact, line, shellQuote, tasks } from './format.js'
import { cancel, describe, isChanged, MAX_IDS, requeue, sentence } from './actions.js'
import { ApiError, isOutcomeUnknown, modify, read } from './api.js'
import { isServed, workers } from './cluster.js'
import { belongsTo } from './failures.js'
import { baseQueue, hasEnded } from './model.js'
import { field, openDialog } from './dialog.js'
import { progress } from './progress.js'

const MAX_LISTED = 100_000 // per action
const PROGRESS_AFTER = 10_000 // about a second of counting
const PAGE = 2000 // tasks per listing request
const CANARY_SIZE = 10
const POLL_MS = 1000

// A selection is { ids }, { queue } for all its tasks, or a failure group.
async function* pagesOf({ ids, queue, state }) {
  if (ids) return yield read('/v1/tasks', { id: ids, limit: ids.length, omit_values: true })
  for (let next = '0'; next;) {
    const page = await read('/v1/tasks', { queue, state, cursor: next, limit: PAGE, omit_values: true })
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
        list.push(...found.map(({ id, version, queue, modified, kind }) => // errors are long
          ({ id, version, queue, modified, isWorkflow: kind === 'workflow' && !hasEnded({ queue }) })))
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
  return { list: list.slice(0, MAX_LISTED), message }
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

const withError = ({ error }) => error && `--error ${shellQuote(error)}`
const requeueCommand = (each, options = '') => (each.ids
  ? line('raftq requeue', each.ids, options)
  : line('raftq requeue', [each.queue], [withError(each) || '--all', options].filter(Boolean).join(' ')))
const rm = (each) => (each.ids
  ? line('raftq rm', each.ids)
  : ['raftq rm --queue', shellQuote(each.queue), withError(each)].filter(Boolean).join(' '))

const idsOf = (list) => list.map(({ id }) => id)

// The node leaves alone the tasks that have changed after the time `before`.
const requeueCounted = (options) => (batch) =>
  requeue(idsOf(batch), { before: Math.max(...batch.map(({ modified }) => modified)), ...options })

// Deletes the tasks that are still at the counted version.
async function deleteCounted(batch) {
  let left = batch.map(({ id, version }) => ({ id, version }))
  while (left.length) {
    try {
      await modify({ deletes: left })
      break
    } catch (error) {
      if (error.code !== 'dependency') throw error
      const failed = new Set(idsOf(error.failed))
      left = left.filter(({ id }) => !failed.has(id))
    }
  }
  return left.map(({ id }) => ({ id, outcome: 'deleted' }))
}

// Passes batches of tasks to `act`, which returns their results, and adds these to `results`. Returns why it ended
// early, or else what `after` returns.
async function inBatches(act, list, toast, results, after = async () => '') {
  try {
    for (let start = 0; start < list.length && !toast.isStopped; start += MAX_IDS) {
      const added = await act(list.slice(start, start + MAX_IDS))
      results.push(...added)
      toast.add(added.filter(isChanged).length)
    }
    return await after()
  } catch (error) {
    if (!(error instanceof ApiError)) throw error
    return isOutcomeUnknown(error)
      ? `The outcome of the remaining tasks is unknown: ${error.message}. Check them and try again.`
      : `${error.message}.`
  }
}

// Says why tasks were refused. If they need a fork, it names the command for the whole selection.
function refusals(results, selections, list) {
  const refused = results.filter(({ outcome }) => outcome === 'refused')
  if (refused.length < 2) return refused.length ? sentence(refused[0].detail) : ''
  const { queue } = list.find(({ id }) => id === refused[0].id)
  const selection = selections.find((each) => each.queue === queue)
  if (!selection || !refused.every(({ needs_fork: needsFork }) => needsFork)) {
    return `${tasks(refused.length)} were refused. For example: ${refused[0].detail}`
  }
  const command = line('raftq fork', [queue], withError(selection) || '--all')
  return `${exact(refused.length)} workflows cannot be requeued, because no step would run again. Fork instead: ${command}`
}

const some = (n, all) => (n < all ? `${n} of these ${all}` : all === 1 ? 'It' : 'All')

// Waits until the requeued tasks have ended. Returns '' if all succeeded.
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

// Asks the node which workflows it would refuse to requeue. Returns their results, and the other tasks.
async function withoutRefused(list) {
  const workflows = list.filter(({ isWorkflow }) => isWorkflow)
  const refused = []
  for (let start = 0; start < workflows.length; start += MAX_IDS) {
    const results = await requeue(idsOf(workflows.slice(start, start + MAX_IDS)), { dry_run: true })
    refused.push(...results.filter(({ outcome }) => outcome === 'refused'))
  }
  const ids = new Set(idsOf(refused))
  return { refused, runnable: list.filter(({ id }) => !ids.has(id)) }
}

export async function requeueTasks(selections) {
  const all = selections.map((each) => requeueCommand(each))
  const isOne = selections.length === 1 && selections[0].ids?.length === 1
  let [results, runnable] = [[], []]
  const { list, form } = await confirmSelection(selections, async (found, message) => {
    ({ refused: results, runnable } = await withoutRefused(found))
    return isOne || !runnable.length ? new FormData() : openDialog({
      title: `Requeue ${tasks(runnable.length)}`,
      message: `${message} Each task returns to its original queue, with its attempt count reset.`
        + ifWorkflows(found, `A workflow resumes at its failed step, and repeats no step that has succeeded. ${refusals(results, selections, found)}`),
      fields: runnable.length > CANARY_SIZE && html`<fieldset><legend class="sr-only">Rollout</legend>
        <label><input type="radio" name="how" value="first" checked>${CANARY_SIZE} first, the rest if those succeed</label>
        <label><input type="radio" name="how" value="all">All at once</label></fieldset>`,
      commands: (values) => (values.get('how') === 'first' ? [line('raftq requeue', idsOf(runnable.slice(0, CANARY_SIZE)))] : all),
      submit: `Requeue ${tasks(runnable.length)}`,
    })
  })
  if (!form) return
  const total = runnable.length
  if (!total) {
    progress({ total, done: () => 'Nothing was requeued' }).end(refusals(results, selections, list))
    return
  }
  const done = (n) => (isOne && results.length ? describe(results[0]) : `${tasks(n)} requeued`)
  const toast = progress({ total, done, command: all[0] })
  const first = form.get('how') === 'first' ? runnable.splice(0, CANARY_SIZE) : []
  const outcome = async () => {
    const failedAgain = await outcomeOf(first, toast)
    return failedAgain && `${failedAgain}: the rest were not requeued.`
  }
  const end = (first.length && await inBatches(requeueCounted(), first, toast, results, outcome))
    || await inBatches(requeueCounted(), runnable, toast, results)
  const problem = end || (isOne ? '' : refusals(results, selections, list))
  toast.end(problem)
  if (!isOne && !problem && total <= CANARY_SIZE) reportOutcome(runnable, toast).catch(() => {}) // the outcome is optional
}

// For the tasks of a failure group that wait for their next attempt.
export async function requeueRetrying({ queue, error }) {
  const selection = { queue, error, state: 'retrying' }
  const command = requeueCommand(selection)
  const { list, form } = await confirmSelection([selection], (found, message) => openDialog({
    title: `Requeue ${tasks(found.length)} now`,
    message: `${message} They skip their backoff, and their attempt count is reset.`
      + ifWorkflows(found, 'A workflow repeats only its failing steps.'),
    commands: () => [command],
    submit: `Requeue ${tasks(found.length)}`,
  }))
  if (!form) return
  const [toast, results] = [progress({ total: list.length, done: (n) => `${tasks(n)} requeued`, command }), []]
  toast.end(await inBatches(requeueCounted(), list, toast, results) || refusals(results, [selection], list))
}

export async function move(selections) {
  const commands = (form) =>
    selections.map((each) => requeueCommand(each, `--to ${shellQuote(form.get('to') || 'QUEUE')}`))
  const { list, form } = await confirmSelection(selections, (found, message) => openDialog({
    title: `Move ${tasks(found.length)}`,
    message: `${message} They keep their ids and values, and become ready immediately, with their attempt count reset.`
      + ifWorkflows(found, 'Workflows are skipped, because only their own function can continue them.'),
    fields: field('Destination queue', 'to', '', `${baseQueue(found[0].queue)}/parked`),
    check: (values) => (/^\S+$/.test(values.get('to')) ? '' : 'Enter a queue name without spaces.'),
    commands,
    submit: `Move ${tasks(found.length)}`,
  }))
  if (!form) return
  const [to, results] = [form.get('to'), []]
  const toast = progress({ total: list.length, done: (n) => `${tasks(n)} moved to ${to}`, command: commands(form)[0] })
  toast.end(await inBatches(requeueCounted({ to }), withoutWorkflows(list), toast, results) || refusals(results, selections, list))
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
  const [workflows, deleted, cancelled] = [list.filter(({ isWorkflow }) => isWorkflow), [], []]
  const requested = () => cancelled.filter(isChanged).length
  const done = () => [
    (deleted.length > 0 || !workflows.length) && `${tasks(deleted.length)} deleted`,
    workflows.length > 0 && `Cancellation of ${exact(requested())} ${requested() === 1 ? 'workflow' : 'workflows'} requested`,
  ].filter(Boolean).join('. ')
  const toast = progress({ total: list.length, done })
  toast.end(await inBatches(deleteCounted, withoutWorkflows(list), toast, deleted)
    || await inBatches((batch) => cancel(idsOf(batch)), workflows, toast, cancelled)
    || refusals(cancelled, selections, list))
}
