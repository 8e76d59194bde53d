// Sparklines for table cells. They are functions, not custom elements, so that all rows are parsed in one pass. Each
// has a text equivalent beside it.
import { html } from '../html.js'

const WIDTH = 72
const HEIGHT = 18

export const path = (values, x, y) =>
  values.map((value, n) => `${n ? 'L' : 'M'}${x(n).toFixed(1)} ${y(value).toFixed(1)}`).join('')

// Throughput in the last hour, from a few hundred values.
export function sparkline(values) {
  const max = Math.max(...values, 1)
  const line = path(values, (n) => (n / (values.length - 1)) * WIDTH, (value) => HEIGHT - 1 - (value / max) * 15)
  return html`
    <svg class="spark" width="${WIDTH}" height="${HEIGHT}" aria-hidden="true">
      <path class="base" d="M0 17.5h${WIDTH}"/><path d="${line}"/>
    </svg>`
}

export const RUNS = 14

// Records of the job history, drawn with the newest last. A failed run is tall and red.
export function runs(records) {
  const ends = records.map(({ state }) => ({ failed: 'bad', finished: 'good' })[state]).reverse()
  return ends.length > 0 && html`
    <svg class="runs" width="96" height="14" aria-hidden="true">${ends.map((outcome, n) => html`
      <path class="${outcome}" d="M${n * 7 + 2} 14V${outcome === 'bad' ? 0 : 7}"/>`)}</svg>`
}
