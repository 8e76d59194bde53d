// Three bar charts over the same periods of the job history: throughput, failures and duration. Each has its own scale.
// Positions are percentages, so no script follows the width. A bar's title has its numbers.
import { html } from './html.js'
import { clock, count, dayOf, formatElapsed } from './format.js'
import { now } from './cluster.js'

export const HOUR = 3_600_000
const HEIGHT = 72
const MIN_PERIODS = 12
const MAX_PERIODS = 60

// The length of a period that shows a time range in at most MAX_PERIODS bars.
export const hoursFor = (rangeMs) => [1, 3, 6, 12, 24].find((n) => rangeMs / (n * HOUR) <= MAX_PERIODS) ?? 168

const label = (at) => `${dayOf(at, now())} ${clock(at, false)}`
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
  const bars = (period) => html`
    <g><title>${label(period.at)}: ${series.map(([, name, of]) => `${name} ${format(of(period))}`).join(', ')}</title>
      <rect class="hover" x="${share(period.at - from)}" width="${share(step)}" height="${HEIGHT}"/>
      ${series.map(([kind, , of]) => {
        const height = of(period) && Math.max(1.5, (HEIGHT * of(period)) / top)
        return html`<rect class="${kind}" x="${share(period.at - from)}" y="${HEIGHT - height}"
          width="${share(step * 0.8)}" height="${height}"/>`
      })}</g>`
  return html`
    <figure>
      <figcaption><h2>${title}</h2><p>${headline}</p></figcaption>
      <p class="note">max ${format(Math.max(0, ...periods.map(series[0][2])))}</p>
      <svg width="100%" height="${HEIGHT + 18}" role="img" aria-label="${title} since ${label(from)}">
        <line class="base" x2="100%" y1="${HEIGHT + 0.5}" y2="${HEIGHT + 0.5}"/>${periods.map(bars)}
        <text y="${HEIGHT + 15}">${label(from)}</text>
        <text x="100%" y="${HEIGHT + 15}" text-anchor="end">${now() < to ? 'now' : label(to)}</text>
      </svg>
    </figure>`
}

const key = (kind, name, value) => html`<span class="key ${kind}">${name} <b>${value}</b></span>`

// periods: from /v1/history/stats, each of `hours` hours. The charts end at `until`.
export function historyCharts(periods, hours, until) {
  if (!periods.length) return null
  const step = hours * HOUR
  const to = (Math.floor(until / step) + 1) * step
  const range = { periods, step, to, from: Math.min(periods[0].at, to - MIN_PERIODS * step) }
  const [p50, p95] = [0.5, 0.95].map((share) => percentile(periods, share))
  const per = hours === 1 ? 'per hour' : `per ${hours} hours`
  return html`<div class="history-charts">${[
    {
      title: `Throughput ${per}`,
      headline: key('good', 'finished', count(sum(periods, 'finished'))),
      series: [['good', 'finished', (it) => it.finished]],
      format: count,
    },
    {
      title: `Failures ${per}`,
      headline: [
        key('bad', 'failed', count(sum(periods, 'failed'))), key('retried', 'retried', count(sum(periods, 'retried'))),
      ],
      series: [['retried', 'failed or retried', (it) => it.failed + it.retried], ['bad', 'failed', (it) => it.failed]],
      format: count,
    },
    {
      title: 'Run time',
      headline: p50 !== undefined && [key('p50', 'p50', formatElapsed(p50)), key('p95', 'p95', formatElapsed(p95))],
      series: [['p95', 'p95', (it) => it.p95_ms ?? 0], ['p50', 'p50', (it) => it.p50_ms ?? 0]],
      format: formatElapsed,
    },
  ].map((each) => chart(each, range))}</div>`
}
