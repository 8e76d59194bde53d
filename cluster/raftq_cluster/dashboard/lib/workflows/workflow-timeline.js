// <rq-workflow-timeline>: a row for each step, wait and map, on one time axis. A row opens to show its values.
import { html, render } from '../html.js'
import {
  argumentsOf, clock, dayOf, exact, formatDuration, formatElapsed, formatTime, indentedJson, placeOf,
} from '../format.js'
import { icon, state } from '../icons.js'
import { details } from '../components.js'
import { parse } from '../json.js'
import { now } from '../cluster.js'
import { taskPage } from '../navigation/routes.js'
import { isConsumed, personOf, time, timelineRows, WORK } from './steps.js'
import { timeScale } from './time-scale.js'

const ROWS = 50 // at first, the newest; and per click
const CHILDREN = 5 // of an open map, at first
const MAX_LANES = 500 // children of a map that are drawn; of more, a sample
const MAX_VALUE = 20_000 // characters
const [BAR, MAP, MIN_BAR, CHARACTER, MIN_TICK] = [12, 44, 3, 6.6, 90] // pixels
const TICKS = [
  1, 2, 5, 10, 20, 50, 100, 200, 500, ...[1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 21_600].map((s) => s * 1000),
]
const LEGEND = {
  queued: 'queued', running: 'running', ran: 'ran', wait: 'waiting',
  attempts: 'earlier attempts and their waits', backoff: 'retrying', failed: 'failed', undo: 'compensation',
}

const withLanes = (rows) => rows.flatMap((row) => row.lanes ?? row)

// The periods of work, and the instants at which a wait begins or ends.
const activity = (rows, to) => withLanes(rows)
  .flatMap(({ bars, mayWait }) => bars.flatMap(({ kind, start, end = to }) =>
    ((WORK.includes(kind) && !mayWait) || kind === 'attempts'
      ? [[start, end]]
      : kind === 'queued' ? [] : [[start, start], [end, end]])))

function ticksOf({ start, end, width: share }, width) {
  const least = (end - start) * MIN_TICK / (share * width)
  const step = TICKS.find((ms) => ms >= least) ?? Math.ceil(least / 86_400_000) * 86_400_000
  return Array.from({ length: Math.ceil((end - start) / step) - 1 },
    (_, n) => ({ at: start + (n + 1) * step, ms: (n + 1) * step }))
}

// Leaves out the labels that would overlap an earlier one, or the edge. A label is { x, text }, with x at its left.
function fitting(labels, width) {
  const kept = []
  for (const label of labels) {
    const right = label.x + label.text.length * CHARACTER
    if (right <= width && kept.every((other) => right + 6 < other.x || label.x > other.right + 6)) {
      kept.push({ ...label, right })
    }
  }
  return kept
}

// The upper line has the time at which each stretch of activity begins, the lower one the time since, and the waits.
function axis({ x, segments, ticks, width }) {
  const centred = (middle, text) => {
    const length = text.length * CHARACTER
    return { x: Math.max(0, Math.min(width - length, middle - length / 2)), text }
  }
  const day = dayOf(segments[0].start, now())
  const starts = segments.filter(({ isCompressed }, n) => !isCompressed || !n).map(({ start }) =>
    ({ x: x(start), text: dayOf(start, now()) === day ? clock(start) : time(start) }))
  const waits = segments.filter(({ isCompressed }) => isCompressed).map(({ start, end }) =>
    ({ ...centred((x(start) + x(end)) / 2, formatDuration(end - start)), kind: 'long' }))
  const offsets = ticks.map(({ at, ms }) =>
    centred(x(at), `+${ms < 60_000 && ms >= 1000 ? `${ms / 1000} s` : formatDuration(ms)}`))
  const line = (labels, y) => fitting(labels, width).map(({ x: left, text, kind }) => html`
    <text class="${kind}" x="${left + (text.length * CHARACTER) / 2}" y="${y}" text-anchor="middle">${text}</text>`)
  return html`<svg width="100%" height="34"
    aria-hidden="true">${line(starts, 11)}${line([...waits, ...offsets], 28)}</svg>`
}

const backdrop = ({ x, segments, ticks }) => html`
  <svg class="backdrop" aria-hidden="true">
    ${segments.filter(({ isCompressed }) => isCompressed).map(({ start, end }) => html`
      <rect x="${x(start)}" y="-5%" width="${x(end) - x(start)}" height="110%"/>`)}
    <path d="${ticks.map(({ at }) => `M${Math.round(x(at)) + 0.5} 0v99`).join('')}"/>
  </svg>`

function track({ bars, failures = [], signals = [] }, { x, to }) {
  const middle = BAR / 2
  return html`<svg class="bars" height="${BAR}" aria-hidden="true">
    ${bars.map(({ kind, start, end = to }) => {
      const height = WORK.includes(kind) ? BAR : 4
      return html`<rect class="${kind}" x="${x(start)}"
        y="${middle - height / 2}" width="${Math.max(MIN_BAR, x(end) - x(start))}"
        height="${height}" rx="2"/>`
    })}
    ${failures.slice(1)
      .map((at) => html`<rect class="failed" x="${x(at) - 1}" width="${MIN_BAR}" height="${BAR}" rx="1"/>`)}
    ${signals.map((signal) => html`
      <circle class="${isConsumed(signal) ? 'consumed' : signal.state}"
        cx="${x(signal.at)}" cy="${middle}" r="5"><title>${signal.title}</title></circle>`)}
  </svg>`
}

// A map's children, one thin line each, in the order of their items.
function waterfall({ lanes: all }, { x, to }) {
  const every = Math.ceil(all.length / MAX_LANES)
  const lanes = all.filter(({ mark }, n) => n % every === 0 || mark === 'failed')
  const height = Math.min(BAR, Math.max(1.5, MAP / lanes.length - 1))
  const path = (kind) => lanes.flatMap(({ bars }, n) => bars.filter((bar) => bar.kind === kind)
    .map(({ start, end = to }) => {
      const [y, length] = [(n * (MAP - height)) / Math.max(1, lanes.length - 1), Math.max(MIN_BAR, x(end) - x(start))]
      return `M${x(start).toFixed(1)} ${y.toFixed(1)}h${length.toFixed(1)}v${height}h${-length.toFixed(1)}z`
    })).join('')
  return html`<svg class="bars" height="${MAP}" aria-hidden="true">${
    ['queued', 'attempts', 'stopped', 'ran', 'running', 'failed']
      .map((kind) => html`<path class="${kind}" d="${path(kind)}"/>`)}</svg>`
}

const code = (text) =>
  text && html`<pre tabindex="0">${text.slice(0, MAX_VALUE)}${text.length > MAX_VALUE && '…'}</pre>`

// One per line. The names of positional arguments are their numbers.
function argumentList(text) {
  try {
    return argumentsOf(parse(text))
      ?.map(([name, value]) => `${/^\d+$/.test(name) ? '' : `${name}=`}${indentedJson(value, 2)}`).join(',\n') ?? text
  } catch {
    return text // the history has truncated it
  }
}

const stepDetails = (step, { json }) => details({
  [`Step ${step.number}`]: html`<code>${step.name || step.kind}</code>, ${step.state}`,
  Started: `${time(step.started)}${step.worker && step.kind === 'step' ? `, by ${placeOf(step.worker)}` : ''}`,
  Arguments: step.kind !== 'timer' && code(argumentList(json(step.arguments))),
  Result: code(json(step.result)),
  Error: code(step.error),
  'Failed attempts': step.retries?.length > 0 && step.retries.slice(-10).map(({ at, error }) => html`
    <p><time>${formatTime(at, now())}</time> <code>${error}</code></p>`),
})

const waitDetails = ({ started, signals }, { json }) => details({
  Since: time(started),
  Signals: signals.length > 0 && signals.slice(-10).map((signal) => html`
    <p><time>${formatTime(signal.at, now())}</time> ${signal.state}, from ${personOf(signal)}</p>${
      code(json(signal.value))}`),
})

class WorkflowTimeline extends HTMLElement {
  shown = new Map() // for each open row, how many of its children
  rows = ROWS

  // { workflow, from, to, json(value): its text }
  set timeline(timeline) {
    const isNew = !this.data
    if (this.data?.workflow.id !== timeline.workflow.id) this.shown.clear()
    this.data = timeline
    if (isNew) this.start()
    this.render()
  }

  start() {
    render(this,
      html`<div class="row axis"><span></span><div class="track"></div></div><ol></ol><div class="legend"></div>`)
    new ResizeObserver(() => requestAnimationFrame(() => this.render())).observe(this.querySelector('.track'))
    this.addEventListener('click', ({ target }) => {
      const { toggle, more } = target.closest('button')?.dataset ?? {}
      if (toggle && !this.shown.delete(toggle)) this.shown.set(toggle, CHILDREN)
      if (more) this.shown.set(more, this.shown.get(more) + ROWS)
      if (more === '') this.rows += ROWS
      if (toggle || more !== undefined) this.render()
    })
  }

  render() {
    const { rows, earlier } = timelineRows(this.data.workflow, this.rows)
    const { to } = this.data
    const from = earlier ? rows[0].started : Math.min(this.data.from, rows[0]?.started ?? to)
    const width = this.querySelector('.track').clientWidth - 2 * MIN_BAR
    if (width <= 0) return // not displayed
    const { x, segments } = timeScale(from, to, activity(rows, to))
    const ticks = segments.filter(({ isCompressed }) => !isCompressed).flatMap((segment) => ticksOf(segment, width))
    const scale = { x: (at) => x(at) * width, segments, ticks, width, to }
    const kinds = new Set(withLanes(rows).flatMap(({ bars }) => bars.map(({ kind }) => kind)))
    render(this.querySelector('.track'), axis(scale))
    render(this.querySelector('ol'), html`
      ${earlier > 0 && html`<li><button class="bare" type="button" data-more="">
        Show earlier steps (${exact(earlier)})</button></li>`}
      ${rows.map((row) => this.row(row, scale))}`)
    render(this.querySelector('.legend'), html`
      ${Object.entries(LEGEND).map(([kind, text]) => kinds.has(kind) && html`
        <span><svg class="bars" width="14" height="8" aria-hidden="true"><rect class="${kind}"
          width="14" height="8" rx="2"/></svg>${text}</span>`)}
      ${segments.some(({ isCompressed }) => isCompressed) && html`<span><i></i>long wait, not to scale</span>`}`)
  }

  row(row, scale) {
    const isOpen = this.shown.has(row.id)
    const child = row.step?.child
    const isQueued = row.bars.at(-1)?.kind === 'queued'
    return html`
      <li>
        <div class="row">
          <div class="label">
            ${state(row.mark, html`<span class="sr-only">${row.mark}</span>`)}
            <p><button class="row-link" type="button" data-toggle="${row.id}"
              aria-expanded="${String(isOpen)}">${row.name}</button>
              ${child && html`<a class="above note"
                href="${taskPage(child)}">${row.step.kind === 'workflow' ? 'workflow' : 'job'}</a>`}</p>
            ${row.note && html`<p class="note" title="${row.note}">${row.note}</p>`}
          </div>
          <div class="track">${backdrop(scale)}${row.lanes?.length > 1
            ? waterfall(row, scale)
            : track(row.lanes?.[0] ?? row, scale)}</div>
          <p class="n ${isQueued && 'none'}">${
            formatElapsed((row.ended || scale.to) - (row.began || row.started))}${icon(isOpen ? 'down' : 'right')}</p>
        </div>
        ${isOpen && this.contents(row, scale)}
      </li>`
  }

  contents(row, scale) {
    if (!row.children) {
      return html`<div class="values">${
        row.step ? stepDetails(row.step, this.data) : waitDetails(row, this.data)}</div>`
    }
    const children = row.children.slice(0, this.shown.get(row.id))
    return html`<ol class="children">${children.map((child) => this.row(child, scale))}
      <li class="note">Failed and running first, then the slowest. ${children.length < row.children.length && html`
        <button class="bare" type="button"
          data-more="${row.id}">Show more (${exact(row.children.length - children.length)})</button>`}</li></ol>`
  }
}

customElements.define('rq-workflow-timeline', WorkflowTimeline)
