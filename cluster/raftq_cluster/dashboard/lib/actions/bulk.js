// Bulk actions (perform.js), as in the CLI. The node selects and changes the tasks. Each action counts them
// first, and skips those that are claimed or have changed since.
import { html } from '../html.js'
import { exact, line, sentence, shellQuote, tasks } from '../format.js'
import { byUser, get, preview, read, refusal } from '../api.js'
import { CANARY_SIZE, canaryOf } from './canary.js'
import { destinationField, destinationIn, textIn } from './fields.js'
import { bottlenecksOf } from '../limits.js'
import { baseQueue, hasEnded } from '../model.js'
import { createToast } from './toast.js'
import { isChanged } from './verbs.js'

const PROGRESS_AFTER = 10_000 // about a second of counting

// A selection is { queue } for all its tasks, or a failure group. Both can name a tenant, as `group`.
// The results of a `search` are selected by their `ids`, unless they have changed after `before`.
// Tasks that will be retried have an empty origin, which is no filter.
const filterOf = ({ queue, origin, error, group }) => ({ queue, origin: origin || undefined, error, group })
const isWorkflow = (task) => task.kind === 'workflow' && !hasEnded(task)

// What a dry run has found, or an action has done. results: only the first ones. workflows: those not deleted.
// kept: the deleted ones that the setting undo keeps. dependents: the ids of tasks that wait for the deleted ones.
const newTally = () => ({
  changed: 0, refused: 0, needsFork: 0, workflows: 0, claimed: 0, kept: 0, dependents: new Set(), results: [],
})

function addTo(tally, selection, page) {
  const { count = 0, workflows = 0, claimed = 0, counts = {}, needs_fork: needsFork = 0, results = [] } = page
  tally.changed += Object.entries(counts).reduce((sum, [outcome, n]) => sum + (isChanged({ outcome }) ? n : 0), count)
  tally.refused += counts.refused ?? 0
  tally.needsFork += needsFork
  tally.workflows += workflows
  tally.claimed += claimed
  tally.kept += page.kept ?? 0
  for (const id of page.dependents ?? []) tally.dependents.add(id)
  for (const result of results) {
    const isWanted = tally.results.filter(({ outcome }) => outcome === result.outcome).length < CANARY_SIZE
    if (isWanted) tally.results.push({ ...result, selection })
  }
}

async function* pagesOf(send, path, body) {
  for (let cursor = ''; cursor !== undefined;) {
    const page = await send(path, byUser({ ...body, cursor }))
    cursor = page.next
    yield page
  }
}

// A verb yields the node's replies for one selection. send: a write, or a dry run. options: fields of the request.
const jobVerb = (path) => (send, each, options) => pagesOf(send, path, {
  ...(each.ids ? { ids: each.ids } : { ...filterOf(each), state: each.state ?? 'failed' }),
  max_results: CANARY_SIZE, ...options, ...(each.before && { before: each.before }),
})
const requeue = jobVerb('/v1/requeue')
const cancel = jobVerb('/v1/cancel')
const deleteTasks = (send, each, options) => pagesOf(send, '/v1/delete-tasks', { ...filterOf(each), ...options })

// Some tasks of a selection, for the texts of a dialog.
const sampleOf = async (each) => (await read('/v1/tasks',
  { ...(each.ids ? { id: each.ids } : filterOf(each)), state: each.state, limit: CANARY_SIZE, omit_values: true }
)).tasks

const joined = (...texts) => texts.filter(Boolean).join(' ')

const skippedClaimed = ({ claimed }) => (claimed > 0
  ? `${tasks(claimed)} ${claimed === 1 ? 'was skipped, because it is' : 'were skipped, because they are'} claimed.`
  : '')

// Returns the tally of a dry run, with the time of the selection and a sample. A long count shows
// its progress and can be stopped.
async function count(verb, selections) {
  const { now: before } = await get('/v1/time')
  const tally = { ...newTally(), before, sample: (await Promise.all(selections.map(sampleOf))).flat() }
  const toast = createToast()
  try {
    for (const each of selections) {
      for await (const page of verb(preview, each, { before })) {
        addTo(tally, each, page)
        if (tally.changed >= PROGRESS_AFTER) toast.update(`Counting: ${tasks(tally.changed)}`)
        if (toast.isStopped) throw refusal('the count was stopped, and nothing was changed')
      }
    }
  } finally {
    toast.discard()
  }
  tally.total = tally.changed + tally.refused + tally.workflows
  if (!tally.total) throw refusal(joined('No matching tasks remain.', skippedClaimed(tally)))
  return tally
}

// Returns the count, with a method `confirm`. If the count has changed while the dialog was open, that method takes the
// new one and throws. It does so only once: otherwise the user could never confirm while tasks keep failing.
async function confirmable(verb, selections) {
  const found = await count(verb, selections)
  let hasChanged = false
  found.confirm = async () => {
    const { total } = found
    const again = hasChanged ? found : await count(verb, selections)
    if (again.total === total) return
    hasChanged = true
    Object.assign(found, again)
    throw refusal(`No changes made: the count changed from ${exact(total)} to ${exact(again.total)}`)
  }
  return found
}

const ifWorkflows = ({ sample, workflows }, text) => (workflows > 0 || sample.some(isWorkflow)) && text

// Says which filters of the page apply.
const scopeOf = ([{ group, search }]) => joined(
  group && `This applies only to the group ${group}.`,
  search && `This applies only to the tasks that are shown for the filter “${search}”.`)

// Names the paused queues and limits that would hold requeued tasks.
async function pausesOf({ sample }) {
  const queues = sample.map(({ queue, origin }) => origin || baseQueue(queue))
  const answers = queues.length ? await bottlenecksOf([...new Set(queues)]) : []
  const paused = new Set(answers.flatMap(({ holds }) => Object.keys(holds).filter((name) => holds[name] === 'paused')))
  return joined(...[...paused].map((name) => `${name} is paused: its tasks will not run until it is resumed.`))
}

const filterFlags = ({ error, origin, group, state }) => joined(...Object.entries({ error, origin, group, state })
  .map(([name, value]) => value && `--${name} ${shellQuote(value)}`))
const requeueCommand = (each, options) => (each.ids
  ? line('raftq requeue', each.ids, options)
  : line('raftq requeue', [each.queue], joined(filterFlags(each) || '--all', options)))

// Applies a verb to the selections, adds its replies to `tally`, and reports done(), which says what has been done.
async function apply(run, verb, selections, options, { tally, total, done }) {
  for (const each of selections) {
    if (run.isStopped) return
    for await (const page of verb(run.write, each, options)) {
      addTo(tally, each, page)
      if (tally.changed) run.applied = done()
      const isLast = page.next === undefined && each === selections.at(-1)
      if (!isLast) run.report(`${exact(tally.changed)} of ${exact(total)}`, tally.changed / total)
      if (run.isStopped) return
    }
  }
}

// Says why tasks were refused. If they need a fork, it names the command for the whole selection.
function refusals({ refused, needsFork, results }) {
  const { detail, selection } = results.find(({ outcome }) => outcome === 'refused') ?? {}
  if (refused < 2) return refused ? sentence(detail) : ''
  if (selection.ids || selection.group || needsFork < refused) {
    return `${tasks(refused)} were refused. For example: ${detail}`
  }
  const command = line('raftq fork', [selection.queue], filterFlags({ error: selection.error }) || '--all')
  return `${exact(refused)} workflows cannot be requeued, because no step would run again. Fork instead: ${command}`
}

// Says what an action has done, and which tasks it has left unchanged. A page that was retried does not count the tasks
// that its first attempt has changed.
function summary(run, tally, expected) {
  const missing = expected - tally.changed - tally.refused
  if (run.isStopped) return run.applied || 'Nothing was changed'
  if (missing > 0 && run.isInDoubt) throw refusal(`the response for ${tasks(missing)} was lost`)
  const rest = joined(skippedClaimed(tally), refusals(tally),
    missing > 0 && `${tasks(missing)} had changed meanwhile, and ${missing === 1 ? 'was' : 'were'} left alone.`)
  if (!run.applied) throw refusal(joined('Nothing was changed.', rest))
  return rest ? `${run.applied}. ${rest}` : run.applied
}

const firstIds = ({ results }) => results.filter(isChanged).map(({ id }) => id)

const ROLLOUT = html`<fieldset><legend class="sr-only">Rollout</legend>
  <label><input type="radio" name="how" value="first" checked>${CANARY_SIZE} first, the rest if those succeed</label>
  <label><input type="radio" name="how" value="all">All at once</label></fieldset>`

// The toast of a small requeue then says whether its tasks have succeeded, unless it is gone by then.
async function addOutcome(watch, total, toast, done) {
  const problem = await watch({ isOver: () => toast.outcome !== 'running' && !toast.isConnected })
  if (toast.isConnected) toast.end('done', `${done}. ${problem || `${total === 1 ? 'It' : 'All'} completed`}.`)
}

export async function requeueTasks(selections) {
  const found = await confirmable(requeue, selections)
  if (!found.changed) throw refusal(`Nothing was requeued. ${refusals(found)}`)
  const title = () => `Requeue ${tasks(found.changed)}`
  const pauses = await pausesOf(found)
  const hasCanary = (form) => form.get('how') === 'first'
  return {
    dialog: {
      title,
      message: () => joined(scopeOf(selections),
        'Each task returns to its original queue, with its attempt count reset.', ifWorkflows(found,
          `A workflow resumes at its failed step, and repeats no step that has succeeded. ${refusals(found)}`), pauses),
      fields: found.changed > CANARY_SIZE && ROLLOUT,
      submit: title,
    },
    commands: (form) => [
      ...hasCanary(form) ? [line('raftq requeue', firstIds(found))] : [],
      ...selections.map((each) => requeueCommand(each)),
    ],
    async run(run) {
      await found.confirm()
      const [{ before, changed: total }, tally, ids] = [found, newTally(), firstIds(found)]
      const progress = { tally, total, done: () => `${tasks(tally.changed)} requeued` }
      const watch = await canaryOf(ids)
      if (hasCanary(run.form)) {
        await apply(run, requeue, [{ ids }], { before }, progress)
        run.toast.isKept = true
        const problem = await watch({
          isOver: () => run.isStopped, onProgress: (text) => run.report(text, tally.changed / total),
        })
        if (problem) throw refusal(`${problem}: the rest were not requeued`)
      }
      await apply(run, requeue, selections, { before }, progress)
      const done = summary(run, tally, found.total)
      if (tally.changed === found.total && total <= CANARY_SIZE) addOutcome(watch, total, run.toast, done).catch(() => {})
      return done
    },
  }
}

// For the tasks of a failure group that wait for their next attempt.
export async function requeueRetrying({ queue, error, group }) {
  const selections = [{ queue, error, group, state: 'retrying' }]
  const found = await confirmable(requeue, selections)
  return {
    dialog: {
      title: () => `Requeue ${tasks(found.total)} now`,
      message: joined(scopeOf(selections), 'They skip their backoff, and their attempt count is reset.',
        ifWorkflows(found, 'A workflow repeats only its failing steps.'), await pausesOf(found)),
      submit: () => `Requeue ${tasks(found.total)}`,
    },
    commands: () => selections.map((each) => requeueCommand(each)),
    async run(run) {
      await found.confirm()
      const [{ before, total }, tally] = [found, newTally()]
      const done = () => `${tasks(tally.changed)} requeued`
      await apply(run, requeue, selections, { before }, { tally, total, done })
      return summary(run, tally, total)
    },
  }
}

export async function moveTasks(selections) {
  const found = await confirmable(requeue, selections)
  const title = () => `Move ${tasks(found.total)}`
  return {
    dialog: {
      title,
      message: joined(scopeOf(selections),
        'They keep their ids and values, and become ready immediately, with their attempt count reset.',
        ifWorkflows(found, 'Workflows are skipped, because only their own function can continue them.')),
      fields: destinationField(baseQueue(selections[0].queue)),
      submit: title,
    },
    commands: (form) =>
      selections.map((each) => requeueCommand(each, `--to ${shellQuote(textIn(form, 'to') || 'QUEUE')}`)),
    async run(run) {
      const to = destinationIn(run.form)
      await found.confirm()
      const [{ before, total }, tally] = [found, newTally()]
      const done = () => `${tasks(tally.changed)} moved to ${to}`
      await apply(run, requeue, selections, { before, to }, { tally, total, done })
      return summary(run, tally, total)
    },
  }
}

// The pages delete only dead letters, which no filter can restore.
const keptOrFinal = ({ kept, changed }) => (kept === 0 ? 'This cannot be undone'
  : `${kept < changed ? `${exact(kept)} of them` : 'They'} are kept as cancelled, and can be requeued only by id`)

export async function removeTasks(selections) {
  const found = await confirmable(deleteTasks, selections)
  return {
    dialog: {
      title: () => `Delete ${tasks(found.total)}?`,
      message: () => joined(scopeOf(selections),
        found.kept ? 'Their tracebacks are deleted,' : 'Their values and tracebacks are deleted too,',
        'and tasks that need their success are cancelled.',
        found.dependents.size > 0 && `Dependents that this affects: ${exact(found.dependents.size)}.`,
        `${keptOrFinal(found)}.`,
        ifWorkflows(found, 'Workflows are cancelled instead, so that their compensations run.')),
      submit: () => `Delete ${tasks(found.total)}`,
      danger: true,
    },
    commands: () => selections.flatMap((each) => [
      found.changed > 0 && joined('raftq rm --queue', shellQuote(each.queue), filterFlags(each)),
      found.workflows > 0 && line('raftq cancel', [each.queue], filterFlags({ ...each, state: 'failed' })),
    ]).filter(Boolean),
    async run(run) {
      await found.confirm()
      const [{ before, total }, deleted, cancelled] = [found, newTally(), newTally()]
      const done = () => [
        deleted.changed > 0 && `${tasks(deleted.changed)} deleted`,
        cancelled.changed > 0
          && `Cancellation of ${exact(cancelled.changed)} workflow${cancelled.changed === 1 ? '' : 's'} requested`,
        keptOrFinal(deleted),
      ].filter(Boolean).join('. ')
      await apply(run, deleteTasks, selections, { before }, { tally: deleted, total, done })
      if (deleted.workflows) await apply(run, cancel, selections, { before }, { tally: cancelled, total, done })
      const changed = deleted.changed + cancelled.changed
      return summary(run, { ...cancelled, changed, claimed: deleted.claimed }, total)
    },
  }
}
