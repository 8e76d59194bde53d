// What the pages show of a schedule, and its actions. The function `queue` and a `key` address it;
// the key of the one in code is ''.
import { html } from './html.js'
import { formatDuration, formatTime, line } from './format.js'
import { state } from './icons.js'
import { button } from './components.js'
import { byUser, get, movedOn, read } from './api.js'
import { now } from './cluster.js'
import { functionOf } from './history.js'
import { appOf, schedulesQueue, settingOf } from './model.js'
import { schedulePage, schedulesPage } from './navigation/routes.js'

const LATE_MS = 10_000

export const nameOf = (schedule) => `${functionOf(schedule)}${schedule.key && ` (${schedule.key})`}`
export const isCron = ({ schedule }) => /[ @]/.test(schedule)
export const timesOf = (each) => (isCron(each) ? html`<code>${each.schedule}</code>` : `every ${each.schedule}`)
export const isOverdue = ({ paused, isHeld, due }) => !paused && !isHeld && now() - due > LATE_MS

// Adds `isHeld`: whether a pause of the app's queue of schedules holds the schedule back.
export async function withHolds(schedules) {
  const { settings } = await read('/v1/settings')
  return schedules.map((each) =>
    ({ ...each, isHeld: !!settingOf(schedulesQueue(each.queue), 'paused', settings)?.value }))
}

export function nextRun(each) {
  if (each.paused || each.isHeld) return state('paused', each.paused ? 'paused' : 'app paused')
  if (isOverdue(each)) return state('warning', 'overdue')
  return each.due > now() ? `in ${formatDuration(each.due - now())}` : 'due now'
}

// For a task or a record of the function `queue` that is a run.
export const scheduleLink = (queue, { schedule: key, scheduled_at: at }) => !!at && html`
  <a href="${schedulePage({ queue, key })}">${key || 'in code'}</a>, for ${formatTime(at, now())}`

export const addressOf = ({ queue, key }) => JSON.stringify([queue, key])

// The action `verb` gets the schedule's address.
export function actionButton(verb, { queue, key }, kind) {
  const all = schedulesQueue(queue)
  const needs = {
    trigger: `insert:${queue}`, pause: `change:${all}`,
    resume: `change:${all} insert:${queue}`, delete: `delete:${all}`,
  }
  const requires = needs[verb] + (key || verb === 'trigger' ? '' : ` change:${appOf(queue)}/raftq-functions`)
  return button(verb, verb[0].toUpperCase() + verb.slice(1), { kind, requires, value: addressOf({ queue, key }) })
}

export const commandOf = (verb, queue, key) => line(`raftq schedules ${verb === 'delete' ? 'rm' : verb}`, [queue, key])

const definitionOf = (each) => JSON.stringify([each.created, each.schedule, each.timezone, each.arguments, each.group])

function deletionMessage({ key, paused }) {
  if (key) return 'Runs that are already enqueued are kept.'
  return paused
    ? `Its pause is lost: its workers declare it again within a minute, and it then runs. Keep it paused, or remove it
      from the code.`
    : 'Its workers declare it again within a minute. Pause it, or remove it from the code.'
}

// An action (perform.js). It is refused if the schedule was replaced by one with other times or arguments.
export const scheduleAction = (verb, shown) => ({
  dialog: verb === 'delete' && {
    title: `Delete ${nameOf(shown)}?`,
    message: deletionMessage(shown),
    submit: 'Delete',
    danger: true,
  },
  commands: () => [commandOf(verb, shown.queue, shown.key)],
  async run(run) {
    const { queue, key } = shown
    const current = await get('/v1/schedule', { queue, key }, { isExact: true })
    const losesUnseenPause = verb === 'delete' && !key && current.paused && !shown.paused
    if (losesUnseenPause || definitionOf(current) !== definitionOf(shown)) throw movedOn(`the schedule ${nameOf(shown)}`)
    const { id } = await run.write(`/v1/schedules/${verb}`, byUser({ queue, key }))
    if (verb === 'delete') run.nextPage = schedulesPage({})
    return `${nameOf(shown)} ${id ? `enqueued as ${id}` : `${verb}d`}`
  },
})
