// <rq-command line="…">: a CLI command with a copy button.
import { html, render } from './html.js'
import { icon } from './icons.js'

// The clipboard API requires a secure context. Elsewhere the user can select the text.
const canCopy = Boolean(navigator.clipboard)

class Command extends HTMLElement {
  static observedAttributes = ['line']

  attributeChangedCallback() {
    const line = this.getAttribute('line')
    render(this, html`
      <code>${line}</code>
      ${canCopy && html`<button class="bare" type="button" aria-label="Copy command">${icon('copy')}</button>`}`)
    const button = this.querySelector('button')
    if (!button) return
    button.onclick = async () => {
      await navigator.clipboard.writeText(line)
      button.textContent = 'Copied'
    }
  }
}

customElements.define('rq-command', Command)
