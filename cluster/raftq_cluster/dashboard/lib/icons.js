// Icons. Each state has a shape and a label as well as a colour.
import { html, safe } from './html.js'

const ring = '<circle cx="8" cy="8" r="6" fill="none" stroke="currentColor" stroke-width="1.6"/>'
const disc = '<circle cx="8" cy="8" r="7" fill="currentColor"/>'
const solid = (d) => `<path d="${d}" fill="currentColor" stroke="currentColor" stroke-linejoin="round"/>`
const dot = (x, y) => `<circle cx="${x}" cy="${y}" r="2" fill="currentColor"/>`
const round = 'fill="none" stroke-linecap="round" stroke-linejoin="round"'
const stroked = (colour, width) => (d) => `<path d="${d}" ${round} stroke="${colour}" stroke-width="${width}"/>`
const line = stroked('currentColor', 1.5)
const cut = stroked('var(--sheet)', 1.8)

const SHAPES = {
  // states of jobs, workers and nodes
  waiting: ring,
  scheduled: ring + line('M8 5v3l2 1.4'),
  retrying: line('M13.4 6.4A5.7 5.7 0 1 0 13.6 9M13.8 3v3.6h-3.6'),
  running: ring + '<path d="M8 4.6a3.4 3.4 0 0 1 0 6.8z" fill="currentColor"/>',
  suspended: ring + line('M6.6 6v4M9.4 6v4'),
  blocked: ring + line('M5.4 8h5.2'),
  paused: '<path d="M4 3h2.6v10H4zM9.4 3H12v10H9.4z" fill="currentColor"/>',
  warning: solid('M8 1.6 15 14H1z') + cut('M8 6.2v3.2M8 11.7v.1'),
  failed: solid('M8 .8 15.2 8 8 15.2.8 8z') + cut('M8 4.8v3.6M8 11v.1'),
  gone: ring + line('M5.8 5.8l4.4 4.4M10.2 5.8l-4.4 4.4'),
  finished: disc + cut('M5 8.3l2.1 2.1L11 6'),
  healthy: disc + cut('M5 8.3l2.1 2.1L11 6'),
  ended: ring + dot(8, 8),
  cancelled: ring + line('M4 12l8-8'),
  // pages
  overview: line('M2 9h3l2-6 3 10 2-4h2'),
  queues: line('M2 4h12M2 8h12M2 12h7'),
  workflows: line('M2 3.5h5M5 8h6M9 12.5h5'),
  schedules: ring + line('M8 5v3l2 1.4'),
  history: line('M2.6 6.4A5.7 5.7 0 1 1 2.4 9M2.2 3v3.6h3.6M8 5.4V8l2 1.4'),
  workers: line('M2.5 3h11v7h-11zM5.5 13h5M8 10v3'),
  cluster: line('M8 2.2v4M8 6.2 3.4 11M8 6.2l4.6 4.8') + dot(8, 3) + dot(3.2, 12) + dot(12.8, 12),
  events: line('M2 4h1M6 4h8M2 8h1M6 8h8M2 12h1M6 12h5'),
  // tools
  search: line('M11.5 7a4.5 4.5 0 1 1-9 0 4.5 4.5 0 0 1 9 0zM10.5 10.5 14 14'),
  copy: line('M5.5 5.5h8v8h-8zM3 10.5h-.5v-8h8V3'),
  down: line('M4 6l4 4 4-4'),
  right: line('M6 4l4 4-4 4'),
  theme: ring + '<path d="M8 2a6 6 0 0 1 0 12z" fill="currentColor"/>',
}

export const icon = (name) => safe(`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true">${SHAPES[name]}</svg>`)

export const logo = (size) => html`
  <svg width="${size}" height="${size}" viewBox="0 0 20 20" aria-hidden="true">
    <path d="M2.5 5h15M2.5 10h15M2.5 15h9" stroke="currentColor" stroke-width="3.2" stroke-linecap="round"/>
  </svg>`

export const state = (name, label = name) => html`<span class="state ${name}">${icon(name)}${label}</span>`

// A long name is truncated in its prefix, so that its last segment stays visible.
export function queue(name) {
  const end = name.lastIndexOf('/') + 1
  return html`<span class="queue" title="${name}"><span>${name.slice(0, end)}</span><b>${name.slice(end)}</b></span>`
}
