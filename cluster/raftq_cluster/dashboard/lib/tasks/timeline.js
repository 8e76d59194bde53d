// <rq-timeline>: a task from its insertion until now. A line is wait time, a bar is an attempt.
import { html, render } from '../html.js'
import { clock, formatDuration } from '../format.js'

class Timeline extends HTMLElement {
  // { from, to, attempts: [{ at, ms, isBad }] }
  set timeline(timeline) {
    const isNew = !this.data
    this.data = timeline
    if (isNew) new ResizeObserver(() => this.render()).observe(this)
    this.render()
  }

  render() {
    const { from, to, attempts } = this.data
    const width = this.clientWidth
    const barWidth = (at, ms) => Math.max(3, x(at + ms) - x(at))
    const x = (at) => ((at - from) / Math.max(1, to - from)) * (width - 2) + 1
    render(this, html`
      <svg width="${width}" height="52" role="img"
        aria-label="${attempts.length} attempts in ${formatDuration(to - from)}">
        <path class="wait" d="M1 20H${width - 1}M1 14v12"/>
        ${attempts.map(({ at, ms, isFailed, isOpen }) => html`
          <rect class="${isFailed ? 'bad' : isOpen && 'open'}"
            x="${x(at)}" y="10" width="${barWidth(at, ms)}" height="20"
            rx="2"/>`)}
        <text y="46">${clock(from)}</text><text x="${width}" y="46" text-anchor="end">${clock(to)}</text>
      </svg>`)
  }
}

customElements.define('rq-timeline', Timeline)
