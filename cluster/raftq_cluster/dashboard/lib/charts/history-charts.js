// Three bar charts over the same periods of the job history: throughput, failures and duration. Each has its own scale.
// Positions are percentages, so no script follows the width. A bar's title has its numbers.
import { html } from '../html.js'
import { clock, count, dayOf, formatElapsed } from '../format.js'
import { get } from '../api.js'
import { now } from '../cluster.js'

export const HOUR = 3_600_000
const HEIGHT = 72
const MIN_PERIODS = 12
const MAX_PERIODS = 60

// The length of a period that shows a time range in at most MAX_PERIODS bars.
const hoursFor = (rangeMs) => [1, 3, 6, 12, 24].find((n) => rangeMs / (n * HOUR) <= MAX_PERIODS) ?? 168

const label = (at) => (at > now() ? 'now' : `${dayOf(at, now())} ${clock(at, false)}`)
const sum = (periods, name) => periods.reduce((total, period) => total + period[name], 0)

// The percentile of all periods together.
function percentile(periods, share) {
  const pairs = periods.flatMap(({ histogram }) => histogram).sort(([a], [b]) => a - b)
  let left = share * pairs.reduce((total, [, n]) => total + n, 0)
  return pairs.find(([, n]) => (left -= n) <= 0)?.[0]
}

// series: [class, name, value of a period], the tallest first, because they are drawn over each other.
function chart({ title, headline, series, format }, { periods, from, to, step }) {
  const top = Math.max(1, ...periods.map(series[0][2]))
  const share = (ms) => `${((100 * ms) / (to - from)).toFixed(2)}%`
  const bars = (period) => {
    const start = Math.max(period.at, from) // the first and the last period may be counted only in part
    const [x, length] = [share(start - from), Math.min(period.at + step, to) - start]
    return html`
      <g><title>${label(start)}: ${series.map(([, name, of]) => `${name} ${format(of(period))}`).join(', ')}</title>
        <rect class="hover" x="${x}" width="${share(length)}" height="${HEIGHT}"/>
        ${series.map(([kind, , of]) => {
          const height = of(period) && Math.max(1.5, (HEIGHT * of(period)) / top)
          return html`<rect class="${kind}" x="${x}" y="${HEIGHT - height}"
            width="${share(length * 0.8)}" height="${height}"/>`
        })}</g>`
  }
  return html`
    <figure>
      <figcaption><h2>${title}</h2><p>${headline}</p></figcaption>
      <p class="note">max ${format(Math.max(0, ...periods.map(series[0][2])))}</p>
      <svg width="100%" height="${HEIGHT + 18}" role="img" aria-label="${title} since ${label(from)}">
        <line class="base" x2="100%" y1="${HEIGHT + 0.5}" y2="${HEIGHT + 0.5}"/>${periods.map(bars)}
        <text y="${HEIGHT + 15}">${label(from)}</text>
        <text x="100%" y="${HEIGHT + 15}" text-anchor="end">${label(to)}</text>
      </svg>
    </figure>`
}

const key = (kind, name, value) => html`<span class="key ${kind}">${name} <b>${value}</b></span>`

// The node counts by whole hours of UTC. So the hour in which a search begins or ends is charted, unless a job has
// ended in its other part. round: Math.floor for the beginning, Math.ceil for the end. -> where the charts do so
async function edgeOf(path, time, round) {
  const outer = round(time / HOUR) * HOUR
  if (outer === time) return time
  const [since, until] = [Math.min(time, outer), Math.max(time, outer)]
  const { records, next } = await get('/v1/history', { path, since, until, limit: 1 })
  return records.length || next ? outer + Math.sign(time - outer) * HOUR : outer
}

// `until` is undefined for the present. A young history still gets fine bars. -> { periods, hours, from, to }
export async function loadCharts(path, since, until) {
  const [from, end] = await Promise.all(
    [edgeOf(path, Math.max(0, since), Math.floor), until && edgeOf(path, until, Math.ceil)])
  const load = async (hours) => {
    const step = hours * HOUR
    const { periods } = await get('/v1/history/stats', { path, since: from, until: end, hours })
    return { periods, hours, from, to: end ?? Math.floor(now() / step + 1) * step }
  }
  const coarse = await load(hoursFor((until ?? now()) - from))
  const hours = hoursFor((until ?? now()) - (coarse.periods[0]?.at ?? from))
  return hours < coarse.hours ? load(hours) : coarse
}

export const chartsNote = (text) => html`<p class="note charts-note">${text}</p>`

// isFiltered: whether the list beside them has a period or a state, so that they must say what they cover.
export function historyCharts({ periods, hours, from, to }, isFiltered) {
  if (from >= to) return chartsNote('No charts: they count whole hours of UTC, and this period contains none.')
  const step = hours * HOUR
  const start = Math.max(from, Math.min(periods[0]?.at ?? from, to - MIN_PERIODS * step))
  if (!periods.length) {
    return isFiltered && chartsNote(`No charts: no job ended in the whole hours from ${label(from)} to ${label(to)}.`)
  }
  const range = { periods, step, to, from: start }
  const [p50, p95] = [0.5, 0.95].map((share) => percentile(periods, share))
  const per = hours === 1 ? 'per hour' : `per ${hours} hours`
  return html`<div class="history-charts">${[
    {
      title: `Throughput ${per}`,
      headline: key('good', 'finished', count(sum(periods, 'finished'))),
      series: [['good', 'finished', (period) => period.finished]],
      format: count,
    },
    {
      title: `Failures ${per}`,
      headline: [
        key('bad', 'failed', count(sum(periods, 'failed'))), key('retried', 'retried', count(sum(periods, 'retried'))),
      ],
      series: [
        ['retried', 'failed or retried', (period) => period.failed + period.retried],
        ['bad', 'failed', (period) => period.failed],
      ],
      format: count,
    },
    {
      title: 'Run time',
      headline: p50 !== undefined && [key('p50', 'p50', formatElapsed(p50)), key('p95', 'p95', formatElapsed(p95))],
      series: [['p95', 'p95', (period) => period.p95_ms ?? 0], ['p50', 'p50', (period) => period.p50_ms ?? 0]],
      format: formatElapsed,
    },
  ].map((each) => chart(each, range))}</div>
  ${isFiltered && chartsNote(`The charts cover jobs in all states that ended from ${label(start)} to ${label(to)}.`)}`
}
