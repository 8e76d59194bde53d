// Fetches and formats the events of GET /v1/events.
import { get } from './api.js'
import { html } from './html.js'
import { formatDuration, formatTime, parseError, placeOf } from './format.js'
import { matches } from './model.js'

const PAGE_SIZE = 10_000
const MAX_DELAY_MS = 10 * 365 * 86_400_000 // the longest delay that the API accepts

// Returns a function that fetches the newest events since its last call, oldest first. query: filters, and the limit.
export function follow(query) {
  let after = '0'
  return async function next() {
    try {
      const { events, cursor } = await get('/v1/events', { limit: PAGE_SIZE, ...query, after, newest: true })
      after = cursor
      return events
    } catch (failure) {
      if (failure.code !== 'events_gone' || after === '0') throw failure
      after = '0' // restart from the oldest retained event
      return next()
    }
  }
}

const next = follow({ kind: ['configured', 'paused', 'resumed'] })
const changes = []

// The retained changes to a queue's settings, oldest first.
export async function changesOf(name) {
  changes.push(...await next())
  return changes.filter(({ queue }) => matches(queue, name))
}

// If a task has moved, the node omits the queue that the token cannot read.
export const queueOfEvent = ({ queue, to }) => queue ?? to
const HIDDEN = 'a queue that you cannot read'

const ICONS = {
  inserted: 'waiting',
  arrived: 'waiting',
  claimed: 'running',
  renewed: 'running',
  expired: 'warning',
  retried: 'retrying',
  failed: 'failed',
  done: 'finished',
  deleted: 'cancelled',
  collected: 'cancelled',
  paused: 'paused',
  resumed: 'healthy',
  configured: 'healthy',
}
export const iconOf = ({ kind }) => ICONS[kind] ?? 'waiting'

const by = (event) => event.by && event.by !== 'anonymous' && `by ${placeOf(event.by)}`
// The access tokens of an event or a record.
export const tokensOf = ({ token, via }) => [token && `token ${token}`, via && `via ${via}`].filter(Boolean).join(' ')
const due = (event, now) => {
  if (event.due - event.at > MAX_DELAY_MS) return 'due when its dependencies finish'
  return event.due > event.at && `due ${formatTime(event.due, now)}`
}
const error = ({ error: text }) => {
  const { type, message } = parseError(text ?? '')
  return type ? html`<b>${type}:</b> ${message}` : message
}

const DETAILS = {
  inserted: (event, now) => [by(event), due(event, now)],
  claimed: (event) => [by(event), event.waited_ms > 0 && `after ${formatDuration(event.waited_ms)}`],
  renewed: (event) => [by(event)],
  expired: (event) => [event.by && `${placeOf(event.by)} did not finish within its lease`],
  retried: (event, now) => [error(event), by(event), event.due && `next attempt ${formatTime(event.due, now)}`],
  failed: (event) => [error(event), by(event)],
  done: (event) => [by(event)],
  moved: (event) => [event.queue ? `to ${event.to ?? HIDDEN}` : `from ${HIDDEN}`, by(event)],
  released: (event, now) => [by(event), due(event, now)],
  changed: (event, now) => [by(event), due(event, now)],
  deleted: (event) => [by(event)],
  paused: (event) => [by(event)],
  resumed: (event) => [by(event)],
  configured: (event) => [by(event)],
}

// An event's details, separated by commas.
export function describeEvent(event, now) {
  const parts = [...DETAILS[event.kind]?.(event, now) ?? [], tokensOf(event)].filter(Boolean)
  return parts.map((part, n) => html`${n > 0 && ', '}${part}`)
}
