// <rq-traceback>: a Python traceback. Application frames are expanded, library frames collapsed, and the last
// application frame is highlighted. The raw text is available as well.
import { html, render } from '../html.js'

const FRAME = /^ {2}File "(.+)", line (\d+), in (.+)$/
const MARKERS = /^[ ~^]+$/
const MAX_HEADLINE = 200 // a last line up to this length is already in the page's heading

const isLibrary = (file) => /site-packages|\/lib\/python|\/client\/raftq\/|^<frozen/.test(file)
const shortened = (file) => file.replace(/^.*(site-packages|client(?=\/raftq))\//, '')

// -> [{file, line, name, code}] for frames, and {text} for the lines between them
export function parse(text) {
  const parts = []
  for (const line of text.trimEnd().split('\n')) {
    const frame = FRAME.exec(line)
    const last = parts.at(-1)
    if (frame) parts.push({ file: frame[1], line: frame[2], name: frame[3], code: [] })
    else if (!last?.file || !line.startsWith('    ')) parts.push({ text: line })
    else if (!MARKERS.test(line)) last.code.push(line.slice(4))
  }
  return parts.filter(({ text: line }) => line !== '' && !line?.startsWith('Traceback (most'))
}

const kindOf = ({ file }) => (!file ? 'text' : isLibrary(file) ? 'library' : 'own')

function grouped(parts) {
  const groups = []
  for (const part of parts) {
    const kind = kindOf(part)
    if (groups.at(-1)?.kind === kind) groups.at(-1).parts.push(part)
    else groups.push({ kind, parts: [part] })
  }
  const end = groups.at(-1)
  const isHeadline = end?.kind === 'text' && end.parts.length === 1 && end.parts[0].text.length <= MAX_HEADLINE
  return isHeadline && groups.length > 1 ? groups.slice(0, -1) : groups
}

const frame = ({ file, line, name, code }) => html`
  <li><p><b>${shortened(file)}</b>:${line} in ${name}</p><pre>${code.join('\n')}</pre></li>`

const RENDERERS = {
  text: ({ parts }) => html`<p class="between">${parts.map(({ text }) => text).join('\n')}</p>`,
  own: ({ parts }, isLast) => html`<ol class="${isLast && 'last'}">${parts.map(frame)}</ol>`,
  library: ({ parts }) => {
    const names = [...new Set(parts.map(({ file }) => shortened(file).split('/')[0]))].join(', ')
    const frames = parts.length === 1 ? '1 frame' : `${parts.length} frames`
    return html`<details><summary>${frames} in ${names}</summary><ol>${parts.map(frame)}</ol></details>`
  },
}

class Traceback extends HTMLElement {
  set text(text) {
    const groups = grouped(parse(text))
    const last = groups.findLast(({ kind }) => kind === 'own')
    if (text === this.shown) return
    this.shown = text
    render(this, html`
      <div class="folded">${groups.map((group) => RENDERERS[group.kind](group, group === last))}</div>
      <pre class="raw" hidden tabindex="0">${text}</pre>`)
  }

  get raw() { return !this.querySelector('.raw').hidden }
  set raw(on) {
    this.querySelector('.raw').hidden = !on
    this.querySelector('.folded').hidden = on
  }
}

customElements.define('rq-traceback', Traceback)
