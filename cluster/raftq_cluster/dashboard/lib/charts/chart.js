// <rq-chart>: insert and completion throughput, above a lane of failures with its own scale. It is drawn in pixels, so
// that lines stay sharp. The pointer or the arrow keys move a crosshair.
import { html, render } from '../html.js'
import { path } from './sparklines.js'
import { clock, formatDuration, rate } from '../format.js'

const TASKS = 124 // heights of the lanes and of what is between and below them
const GAP = 26
const FAILURES = 34
const TIMES = 20
const EDGE = 18 // half the width of a time label
const LABEL_GAP = 100 // minimum distance between time labels
const FLOOR = TASKS + GAP + FAILURES
const MINUTE = 60_000
const MIN_STEPS = 8 // that are drawn
const MIN_OUTLIER_STEPS = 120 // non-zero steps needed to treat some as outliers

function scaleTop(max) {
  const power = 10 ** Math.floor(Math.log10(max || 1))
  return [1, 1.5, 2, 3, 4, 5, 8, 10].find((n) => n * power >= max) * power
}

// The 97th percentile, so that one spike does not flatten the rest of the hour.
function topWithoutOutliers(values) {
  const some = values.filter((value) => value > 0).sort((a, b) => a - b)
  return some[some.length < MIN_OUTLIER_STEPS ? some.length - 1 : Math.floor(some.length * 0.97)] ?? 0
}

// The step before the first non-zero one. Earlier steps are not drawn.
function firstStep(...all) {
  const first = all[0].findIndex((_, n) => all.some((values) => values[n] > 0))
  const latest = all[0].length - MIN_STEPS
  return Math.max(0, first < 0 ? latest : Math.min(first - 1, latest))
}

const legend = (name, label, d, value) => html`
  <span class="${name}">
    <svg width="14" height="8"><path d="${d}"/></svg>${label} <output>${rate(value)}</output></span>`

class Chart extends HTMLElement {
  // From series.js: tasks per step, newest last; end: when the last step ends.
  set series({ inserted, done, failed: ended, retried, step, end }) {
    const failed = ended.map((count, n) => count + retried[n]) // including failures that are retried
    const isNew = !this.data
    const perMinute = (values) =>
      values.map((_, n) => values.slice(0, n + 1).slice(-MINUTE / step).reduce((a, b) => a + b))
    const max = Math.max(...[inserted, done, failed].flatMap(perMinute))
    const unit = max > 0 && max < 60 ? 'minute' : 'second' // for rates below 1/s
    const begin = firstStep(inserted, done, failed)
    const rates = (values) =>
      (unit === 'minute' ? perMinute(values) : values.map((value) => (value * 1000) / step)).slice(begin)
    this.data = { added: rates(inserted), done: rates(done), failed: rates(failed), step, end, unit }
    const isNow = this.at === this.last
    this.last = this.data.done.length - 1
    if (isNew || isNow) this.at = this.last
    if (isNew) this.begin()
    this.render()
  }

  begin() {
    this.addEventListener('pointermove', ({ clientX }) => {
      const { left, width } = this.getBoundingClientRect()
      this.moveTo(((clientX - left) / width) * this.last)
    })
    this.addEventListener('pointerleave', () => this.moveTo(this.last))
    this.addEventListener('keydown', (event) => {
      const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key]
      if (!step) return
      event.preventDefault()
      this.moveTo(this.at + step)
    })
    new ResizeObserver(() => this.render()).observe(this)
  }

  // Moves the crosshair to step n.
  moveTo(n) {
    this.at = Math.min(this.last, Math.max(0, Math.round(n)))
    this.render()
  }

  render() {
    const { done, added, failed, end, step, unit } = this.data
    const width = this.clientWidth
    const { at, last } = this
    const x = (n) => (n / last) * width
    const top = scaleTop(1.12 * Math.max(topWithoutOutliers(done), topWithoutOutliers(added))) // with headroom
    const y = (value) => Math.max(0, TASKS - (value / top) * TASKS)
    const loads = done.map((value, n) => Math.max(value, added[n]))
    const peak = Math.max(...loads) // clipped at the top of the scale, and labelled
    const atPeak = x(loads.indexOf(peak))
    const besidePeak = atPeak < width / 2 ? Math.max(atPeak + 6, 2 * EDGE) : atPeak - 6
    const line = path(done, x, y)
    const when = (time) => x(last - (end - time) / step)
    const message = `Tasks per ${unit} over the last ${formatDuration(step * last)}; now ${rate(done[last])} completed
      and ${rate(failed[last])} failed. Arrow keys show earlier values.`
    render(this, html`
      <div class="legend">
        ${legend('done', `Completed per ${unit}`, 'M0 4h14', done[at])}
        ${legend('inserted', `Inserted per ${unit}`, 'M0 4h14', added[at])}
        ${legend('failed', `Failed per ${unit}`, 'M2 4h3M8 4h3', failed[at])}
        ${at !== last && html`<span class="when">at ${clock(end - (last - at) * step)}</span>`}
      </div>
      <figure role="img" tabindex="0" aria-label="${message}">
        <svg width="${width}" height="${FLOOR + TIMES}">
          <path class="grid" d="${[y(top), y(top / 2), TASKS, FLOOR].map((at) => `M0 ${at + 0.5}H${width}`).join('')}"/>
          <path class="done-area" d="${line}V${TASKS}H0Z"/>
          <path class="done" d="${line}"/>
          <path class="inserted" d="${path(added, x, y)}"/>
          <path class="failed" d="${this.bars(failed, x)}"/>
          <path class="crosshair" d="${at === last ? '' : `M${x(at)} 0V${FLOOR}`}"/>
          ${[top / 2, top].map((value) => html`<text y="${y(value) + 13}">${rate(value)}</text>`)}
          ${peak > top && html`
            <text x="${besidePeak}" y="13" text-anchor="${atPeak < width / 2 ? 'start' : 'end'}">${rate(peak)}</text>`}
          ${this.times(width).filter((time) => when(time) > EDGE && when(time) < width - EDGE).map((time) => html`
            <text x="${when(time)}" y="${FLOOR + 15}" text-anchor="middle">${clock(time, false)}</text>`)}
        </svg>
      </figure>`)
  }

  // x(n) is the end of step n, so its bar lies before that.
  bars(failed, x) {
    const top = scaleTop(Math.max(1, ...failed))
    const width = Math.max(1, x(1) - 1).toFixed(1)
    const height = (value) => ((value / top) * FAILURES).toFixed(1)
    const bar = (value, n) => (value ? `M${x(n).toFixed(1)} ${FLOOR}v-${height(value)}h${width}V${FLOOR}z` : '')
    return failed.slice(1).map(bar).join('')
  }

  times(width) {
    const { end, step } = this.data
    const rangeMs = step * this.last
    const every = MINUTE * ([1, 2, 5, 10].find((n) => (n * MINUTE * width) / rangeMs > LABEL_GAP) ?? 20)
    const times = []
    for (let at = Math.floor(end / every) * every; at > end - rangeMs; at -= every) times.push(at)
    return times
  }
}

customElements.define('rq-chart', Chart)
