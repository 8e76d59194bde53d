// The actions on one task (perform.js). Each applies to the task as the page has shown it, or is refused.
import { html } from '../html.js'
import { line, placeOf, shellQuote } from '../format.js'
import { byUser, movedOn, read } from '../api.js'
import { destinationField, destinationIn, textIn, valueField, valueIn, valueTextIn } from './fields.js'
import { missing } from '../cluster.js'
import { baseQueue } from '../model.js'
import { taskPage } from '../navigation/routes.js'
import { countsOf, namesOf, topicOf } from '../topics.js'
import { cancel, requeue, rerun } from './verbs.js'

// For a verb that cannot name a version.
export async function requireUnchanged({ id, version, created }) {
  const { tasks: [task] } = await read('/v1/tasks', { id, omit_values: true })
  if (task?.version !== version || task.created !== created) throw movedOn(id)
}

export const requeueTask = ({ id, modified }) => ({
  commands: () => [line('raftq requeue', [id])],
  run: ({ write }) => requeue(write, id, { before: modified }),
})

export const moveTask = ({ id, queue, modified }) => ({
  dialog: {
    title: `Move ${id}`,
    message: 'It keeps its id and value, and becomes ready immediately, with its attempt count reset.',
    fields: destinationField(baseQueue(queue)),
    submit: 'Move task',
  },
  commands: (form) => [line('raftq requeue', [id], `--to ${shellQuote(textIn(form, 'to') || 'QUEUE')}`)],
  async run({ form, write }) {
    const to = destinationIn(form)
    await requeue(write, id, { before: modified, to })
    return `${id} moved to ${to}`
  },
})

export const deleteTask = ({ id, version }) => ({
  dialog: {
    title: `Delete ${id}?`,
    message: `Its value and traceback are deleted too, and tasks that need its success are cancelled. This cannot be
      undone.`,
    submit: 'Delete task',
    danger: true,
  },
  commands: () => [line('raftq rm', [`${id}@${version}`])],
  async run({ write }) {
    await write('/v1/modify', byUser({ deletes: [{ id, version }] }))
    return `${id} deleted. This is final.`
  },
})

export const undoCancellation = ({ id, modified }) => ({
  commands: () => [line('raftq requeue', [id], '--state cancelled')],
  run: ({ write }) => requeue(write, id, { state: 'cancelled', before: modified }),
})

// A running task gets a new version with each renewal. So this spares only a later task with the same id.
export const cancelTask = ({ id, state, claimant, created }) => ({
  dialog: {
    title: `Cancel ${id}?`,
    message: `${state === 'running'
      ? `${placeOf(claimant)} stops the task at its next lease renewal. Its side effects are not rolled back. `
      : ''}Tasks that need its success are cancelled too.`,
    submit: 'Cancel task',
    dismiss: 'Keep it',
    danger: true,
  },
  commands: () => [line('raftq cancel', [id])],
  async run(run) {
    const done = await cancel(run.write, id, { before: created },
      ({ undoable }) => undoable && run.offerUndo(undoCancellation({ id })))
    return run.toast.undo ? done : `${done}. This is final.`
  },
})

export const rerunTask = (task) => ({
  commands: () => [line('raftq rerun', [task.id])],
  async run({ write }) {
    await requireUnchanged(task)
    return `${await rerun(write, task.id)} enqueued with the same value`
  },
})

const choice = (to, label, isDisabled) => html`
  <label><input type="radio" name="to" value="${to}" required ${isDisabled && html`disabled`}>${label}</label>`

// source: the kept task of a topic's message, or its record. No recipient is chosen in advance.
export async function rerunMessage(source) {
  const { id, queue, cursor } = source
  const { name, subscribers } = await topicOf(baseQueue(queue))
  const only = (subscriber) => choice(subscriber.queue,
    `Only ${subscriber.queue} (${[subscriber.health, countsOf(subscriber)].filter(Boolean).join(': ')})`,
    !!missing(`insert:${subscriber.queue}`))
  const flags = (form) => Object.entries({ '--record': cursor, '--to': textIn(form, 'to') })
    .filter(([, value]) => value).map(([flag, value]) => `${flag} ${shellQuote(value)}`).join(' ')
  return {
    dialog: {
      title: `Rerun this message of ${name}?`,
      message: `Each recipient gets a new job, even if its first one has succeeded or can still run. The counts cover
        all jobs of a subscriber, not only that of this message.`,
      fields: html`<fieldset><legend class="sr-only">Recipients</legend>${subscribers.map(only)}${
        choice('', `All subscribers: ${namesOf({ subscribers })}`)}</fieldset>`,
      submit: 'Rerun',
    },
    commands: (form) => [line('raftq rerun', [id], flags(form))],
    async run(run) {
      if (!cursor) await requireUnchanged(source)
      const to = textIn(run.form, 'to') || undefined
      const newId = await rerun(run.write, id, { record: cursor, to })
      run.nextPage = taskPage(newId)
      return to ? `Copied to ${to} as ${newId}` : `Published again as ${newId}`
    },
  }
}

export function editTask({ id, version, queue, state, value, job_header: { meta, validated } = {} }) {
  const isFailed = state === 'failed'
  return {
    dialog: {
      title: `Edit ${id}`,
      message: [
        isFailed
          ? `The task returns to ${baseQueue(queue)} with its attempt count reset.`
          : 'The task stays in its queue.',
        meta && 'Times keep their zones, and unset fields of models stay unset.',
        validated && 'Arguments from its workflow are not validated again.',
      ].filter(Boolean).join(' '),
      fields: valueField(value),
      submit: isFailed ? 'Save and requeue' : 'Save',
    },
    commands(form) {
      const change = `{${JSON.stringify({ id, version }).slice(1, -1)},"value":${valueTextIn(form)}}`
      const save = `raftq task modify - <<< ${shellQuote(`{"changes":[${change}]}`)}`
      return [isFailed ? `${save} && ${line('raftq requeue', [id])}` : save]
    },
    async run(run) {
      const changes = [{ id, version, value: valueIn(run.form) }]
      const { changed: [{ modified }] } = await run.write('/v1/modify', byUser({ changes }))
      run.applied = `${id} updated`
      return isFailed ? requeue(run.write, id, { before: modified }) : run.applied
    },
  }
}
