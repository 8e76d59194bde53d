// The job history: searches, and what its pages share.
import { html } from './html.js'
import { formatElapsed, formatTime, parseError } from './format.js'
import { notice } from './components.js'
import { state } from './icons.js'
import { get } from './api.js'
import { now } from './cluster.js'

const MAX_REQUESTS = 25 // for one page; each searches for half a second

// Up to `limit` records. A response can be short, so the search continues at its cursor. -> { records, next, gaps }
export async function searchHistory(query, limit) {
  const records = []
  let { cursor } = query
  for (let n = 1; ; n += 1) {
    const page = await get('/v1/history', { ...query, cursor, limit: limit - records.length }, { isExact: true })
    records.push(...page.records)
    cursor = page.next
    if (!cursor || records.length >= limit || n === MAX_REQUESTS) return { ...page, records }
  }
}

// For a page that is useful without the history, which needs a leader and the read permission.
export const recordsOrNone = (query, limit) => searchHistory(query, limit).then(({ records }) => records, () => [])

export const functionOf = ({ queue }) => queue.split('/').at(-1) || queue
export const stateMark = (record) => state(record.state, record.state)
export const elapsed = ({ started, ended } = {}) => (started && ended ? formatElapsed(ended - started) : '')

// A workflow's duration includes its waits. A job's is that of its last attempt.
export const durationOf = (record) =>
  elapsed(record.is_workflow ? { started: record.created, ended: record.ended } : record.attempts?.at(-1))

export function headlineOf(error) {
  const { type, message } = parseError(error)
  return type ? `${type}: ${message}` : message
}

const GAPS = {
  missed: 'This node did not record that period, and no other node has supplied it yet.',
  evicted: 'The node has deleted them early to save disk space. Raise --max-history-bytes, or free some space.',
}

export const gapNotices = (gaps) => gaps.length > 0 && html`<div class="notices gaps">${
  gaps.slice(-3).map(({ since, until, reason }) => notice('warning',
    `Records ${since ? `from ${formatTime(since, now())} ` : ''}until ${formatTime(until, now())} may be missing`,
    GAPS[reason]))}</div>`
