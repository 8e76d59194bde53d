// Bulk actions, as in the CLI. The node selects and changes the tasks. Each action counts them
// first, and skips those that are claimed or have changed since.
import { html } from './html.js'
import { exact, line, shellQuote, tasks } from './format.js'
import { describe, isChanged, sentence } from './actions.js'
import { ApiError, change, claimant, get, isOutcomeUnknown, modify, read } from './api.js'
import { isServed, workers } from './cluster.js'
import { baseQueue, hasEnded } from './model.js'
import { field, openDialog } from './dialog.js'
import { progress } from './progress.js'

const PROGRESS_AFTER = 10_000 // about a second of counting
const CANARY_SIZE = 10
const POLL_MS = 1000

// A selection is { ids }, { queue } for all its tasks, or a failure group. The last two can name a tenant, as `group`.
// Tasks that will be retried have an empty origin, which is no filter.
const filterOf = ({ queue, origin, error, group }) => ({ queue, origin: origin || undefined, error, group })
const isWorkflow = (task) => task.kind === 'workflow' && !hasEnded(task)

// What a dry run has found, or an action has done. results: only the first ones. workflows: those not deleted.
const newTally = () => ({ changed: 0, refused: 0, needsFork: 0, workflows: 0, claimed: 0, results: [] })

function addTo(tally, selection, page) {
  const { count = 0, workflows = 0, claimed = 0, counts = {}, needs_fork: needsFork = 0, results = [] } = page
  const changed = Object.entries(counts).reduce((sum, [outcome, n]) => sum + (isChanged({ outcome }) ? n : 0), count)
  tally.changed += changed
  tally.refused += counts.refused ?? 0
  tally.needsFork += needsFork
  tally.workflows += workflows
  tally.claimed += claimed
  for (const result of results) {
    const isWanted = tally.results.filter(({ outcome }) => outcome === result.outcome).length < CANARY_SIZE
    if (isWanted) tally.results.push({ ...result, selection })
  }
  return changed
}

async function* pagesOf(path, body) {
  for (let cursor = ''; cursor !== undefined;) {
    const page = await change('POST', path, { ...body, claimant: claimant.name, cursor })
    cursor = page.next
    yield page
  }
}

// An action yields the node's replies for one selection. options: fields of the request, such as
// `before` and `dry_run`.
const jobAction = (path) => (each, options) => pagesOf(path, {
  ...(each.ids ? { ids: each.ids } : { ...filterOf(each), state: each.state ?? 'failed' }),
  max_results: CANARY_SIZE, ...options,
})
const requeue = jobAction('/v1/requeue')
const cancel = jobAction('/v1/cancel')

async function* deleteTasks(each, options) {
  if (!each.ids) return yield* pagesOf('/v1/delete-tasks', { ...filterOf(each), ...options })
  const found = (await sampleOf(each)).filter(({ modified }) => modified <= options.before)
  const deletes = found.filter((task) => !isWorkflow(task)).map(({ id, version }) => ({ id, version }))
  if (deletes.length && !options.dry_run) await modify({ deletes })
  yield { count: deletes.length, workflows: found.length - deletes.length }
}

// Some tasks of a selection, for the texts of a dialog.
async function sampleOf(each) {
  const query = each.ids ? { id: each.ids } : { ...filterOf(each), state: each.state }
  return (await read('/v1/tasks', { ...query, limit: CANARY_SIZE, omit_values: true })).tasks
}

const skippedClaimed = ({ claimed }) => (claimed > 0
  ? `${tasks(claimed)} ${claimed === 1 ? 'was skipped, because it is' : 'were skipped, because they are'} claimed.`
  : '')

// Returns the tally of a dry run, with the time of the selection and a sample. A long count shows
// its progress and can be stopped.
async function count(action, selections) {
  const { now: before } = await get('/v1/time')
  const tally = { ...newTally(), before, sample: (await Promise.all(selections.map(sampleOf))).flat() }
  let toast = null
  try {
    for (const each of selections) {
      for await (const page of action(each, { before, dry_run: true })) {
        addTo(tally, each, page)
        if (tally.changed >= PROGRESS_AFTER) toast ??= progress({ total: 1 })
        toast?.add(0, `Counting: ${tasks(tally.changed)}`)
        if (toast?.isStopped) return { total: 0 }
      }
    }
  } finally {
    toast?.discard()
  }
  tally.total = selections.every(({ ids }) => ids)
    ? tally.sample.length
    : tally.changed + tally.refused + tally.workflows
  if (!tally.total) progress({ total: 0, done: () => 'No matching tasks remain' }).end(skippedClaimed(tally))
  return tally
}

const ifWorkflows = ({ sample, workflows }, text) => (workflows > 0 || sample.some(isWorkflow) ? ` ${text}` : '')

// Counts the tasks and calls prompt(tally, message). Returns { found, form }, without a form if there is nothing to do.
// If the count changed while the dialog was open, it prompts again, but only once: otherwise the user could never
// confirm while tasks keep failing.
async function confirmSelection(action, selections, prompt) {
  const first = await count(action, selections)
  const form = first.total > 0 && await prompt(first, '')
  if (!form) return {}
  if (selections.every(({ ids }) => ids)) return { found: first, form } // such a selection cannot grow
  const found = await count(action, selections)
  if (found.total === first.total) return { found: first, form }
  const changed = `No changes made: the count changed from ${exact(first.total)} to ${exact(found.total)}.`
  return { found, form: found.total > 0 && await prompt(found, changed) }
}

const filterFlags = ({ error, group }) =>
  [error && `--error ${shellQuote(error)}`, group && `--group ${shellQuote(group)}`].filter(Boolean).join(' ')
const requeueCommand = (each, options = '') => (each.ids
  ? line('raftq requeue', each.ids, options)
  : line('raftq requeue', [each.queue], [filterFlags(each) || '--all', options].filter(Boolean).join(' ')))
const rm = (each) => (each.ids
  ? line('raftq rm', each.ids)
  : ['raftq rm --queue', shellQuote(each.queue), filterFlags(each)].filter(Boolean).join(' '))

const idsOf = (list) => list.map(({ id }) => id)

// Runs an action, and adds its replies to `tally`. Returns why it ended early, or else what `after` returns.
async function run(action, selections, options, { toast, tally, after = async () => '' }) {
  try {
    for (const each of selections) {
      if (toast.isStopped) break
      for await (const page of action(each, options)) {
        toast.add(addTo(tally, each, page))
        if (toast.isStopped) break
      }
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
function refusals({ refused, needsFork, results }) {
  const { detail, selection } = results.find(({ outcome }) => outcome === 'refused') ?? {}
  if (refused < 2) return refused ? sentence(detail) : ''
  if (selection.ids || selection.group || needsFork < refused) {
    return `${tasks(refused)} were refused. For example: ${detail}`
  }
  const command = line('raftq fork', [selection.queue], filterFlags(selection) || '--all')
  return `${exact(refused)} workflows cannot be requeued, because no step would run again. Fork instead: ${command}`
}

// Says which tasks an action has left unchanged, and why.
const leftUnchanged = (tally) => [skippedClaimed(tally), refusals(tally)].filter(Boolean).join(' ')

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
  if (!toast.isStopped) {
    toast.end(failedAgain ? `${failedAgain}.` : canary.length === 1 ? 'It completed.' : 'All completed.')
  }
}

export async function requeueTasks(selections) {
  const all = selections.map((each) => requeueCommand(each))
  const isOne = selections.length === 1 && selections[0].ids?.length === 1
  const firstOf = ({ results }) => results.filter(isChanged)
  const { found, form } = await confirmSelection(requeue, selections, (tally, message) => (
    isOne || !tally.changed ? new FormData() : openDialog({
      title: `Requeue ${tasks(tally.changed)}`,
      message: `${message} Each task returns to its original queue, with its attempt count reset.`
        + ifWorkflows(tally,
          `A workflow resumes at its failed step, and repeats no step that has succeeded. ${refusals(tally)}`),
      fields: tally.changed > CANARY_SIZE && html`<fieldset><legend class="sr-only">Rollout</legend>
        <label><input type="radio" name="how" value="first"
          checked>${CANARY_SIZE} first, the rest if those succeed</label>
        <label><input type="radio" name="how" value="all">All at once</label></fieldset>`,
      commands: (values) => (values.get('how') === 'first' ? [line('raftq requeue', idsOf(firstOf(tally)))] : all),
      submit: `Requeue ${tasks(tally.changed)}`,
    })))
  if (!form) return
  const { changed: total, before } = found
  if (!total && found.refused) {
    progress({ total, done: () => 'Nothing was requeued' }).end(refusals(found))
    return
  }
  const [tally, first] = [newTally(), firstOf(found)]
  const done = (n) => (isOne && tally.results.length ? describe(tally.results[0]) : `${tasks(n)} requeued`)
  const toast = progress({ total, done, command: all[0] })
  const after = async () => {
    const failedAgain = await outcomeOf(first, toast)
    return failedAgain && `${failedAgain}: the rest were not requeued.`
  }
  const end = (form.get('how') === 'first'
    && await run(requeue, [{ ids: idsOf(first) }], { before }, { toast, tally, after }))
    || await run(requeue, selections, { before }, { toast, tally })
  const problem = end || (isOne ? '' : leftUnchanged(tally))
  toast.end(problem)
  if (!isOne && !problem && total <= CANARY_SIZE) reportOutcome(first, toast).catch(() => {}) // the outcome is optional
}

// For the tasks of a failure group that wait for their next attempt.
export async function requeueRetrying({ queue, error, group }) {
  const selection = { queue, error, group, state: 'retrying' }
  const command = requeueCommand(selection)
  const { found, form } = await confirmSelection(requeue, [selection], (tally, message) => openDialog({
    title: `Requeue ${tasks(tally.total)} now`,
    message: `${message} They skip their backoff, and their attempt count is reset.`
      + ifWorkflows(tally, 'A workflow repeats only its failing steps.'),
    commands: () => [command],
    submit: `Requeue ${tasks(tally.total)}`,
  }))
  if (!form) return
  const [toast, tally] = [progress({ total: found.total, done: (n) => `${tasks(n)} requeued`, command }), newTally()]
  toast.end(await run(requeue, [selection], { before: found.before }, { toast, tally }) || refusals(tally))
}

export async function move(selections) {
  const commands = (form) =>
    selections.map((each) => requeueCommand(each, `--to ${shellQuote(form.get('to') || 'QUEUE')}`))
  const { found, form } = await confirmSelection(requeue, selections, (tally, message) => openDialog({
    title: `Move ${tasks(tally.total)}`,
    message: `${message} They keep their ids and values, and become ready immediately, with their attempt count reset.`
      + ifWorkflows(tally, 'Workflows are skipped, because only their own function can continue them.'),
    fields: field('Destination queue', 'to', '', `${baseQueue(selections[0].queue ?? tally.sample[0].queue)}/parked`),
    check: (values) => (/^\S+$/.test(values.get('to')) ? '' : 'Enter a queue name without spaces.'),
    commands,
    submit: `Move ${tasks(tally.total)}`,
  }))
  if (!form) return
  const [to, tally] = [form.get('to'), newTally()]
  const toast = progress({ total: found.total, done: (n) => `${tasks(n)} moved to ${to}`, command: commands(form)[0] })
  toast.end(await run(requeue, selections, { before: found.before, to }, { toast, tally }) || leftUnchanged(tally))
}

export async function remove(selections) {
  const { found, form } = await confirmSelection(deleteTasks, selections, (tally, message) => openDialog({
    title: `Delete ${tasks(tally.total)}?`,
    message: `${message} Their values and tracebacks are deleted too, and tasks that need their success are cancelled.`
      + ' This cannot be undone.'
      + ifWorkflows(tally, 'Workflows are cancelled instead, so that their compensations run.'),
    commands: () => (tally.workflows > 0 ? [] : selections.map(rm)),
    submit: `Delete ${tasks(tally.total)}`,
    danger: true,
  }))
  if (!form) return
  const [{ before, workflows }, deleted, cancelled] = [found, newTally(), newTally()]
  const done = () => [
    (deleted.changed > 0 || !workflows) && `${tasks(deleted.changed)} deleted`,
    workflows > 0
      && `Cancellation of ${exact(cancelled.changed)} ${cancelled.changed === 1 ? 'workflow' : 'workflows'} requested`,
  ].filter(Boolean).join('. ')
  const toast = progress({ total: found.total, done })
  toast.end(await run(deleteTasks, selections, { before }, { toast, tally: deleted })
    || (deleted.workflows > 0 && await run(cancel, selections, { before }, { toast, tally: cancelled }))
    || leftUnchanged({ ...cancelled, claimed: deleted.claimed }))
}
