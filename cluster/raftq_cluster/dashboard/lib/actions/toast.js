// <rq-toast>: an action's progress with a Stop button, and finally its outcome and its commands.
import { html, render } from '../html.js'
import { state } from '../icons.js'
import '../command.js'

// The icon and the title of each outcome. An action that has stopped says how far it got.
const OUTCOMES = {
  running: ['running', 'In progress'],
  done: ['finished', 'Done'],
  incomplete: ['warning', 'Incomplete'], // this and the next are results of a check
  faulty: ['failed', 'Check failed'],
  stopped: ['warning', 'Stopped'],
  refused: ['failed', 'Refused'],
  unknown: ['warning', 'Outcome unknown'],
}

const stack = document.body.appendChild(Object.assign(document.createElement('div'), { className: 'toasts' }))

// An action runs in this tab.
const running = new Set()
addEventListener('beforeunload', (event) => running.size > 0 && event.preventDefault())

class Toast extends HTMLElement {
  outcome = 'running'
  message = ''
  isStopped = false
  undo = null // { command, perform() }, if the outcome can be undone
  isKept = false // whether its outcome stays until the user closes it. Otherwise the next toast replaces it.

  // share: how much is done, from 0 to 1, if that is known.
  update(message, share) {
    Object.assign(this, { message, share, canStop: true })
    this.show()
  }

  end(outcome, message) {
    Object.assign(this, { outcome, message })
    this.isKept ||= !['done', 'refused'].includes(outcome)
    running.delete(this)
    this.show()
  }

  // Removes the toast without an outcome.
  discard() {
    running.delete(this)
    this.remove()
  }

  show() {
    const isOver = this.outcome !== 'running'
    if (!this.isConnected) {
      for (const other of [...stack.children]) if (!running.has(other) && !other.isKept) other.remove()
      stack.append(this)
    }
    this.setAttribute('role', 'status')
    this.dataset.outcome = this.outcome
    render(this, html`
      <b>${state(...OUTCOMES[this.outcome])}</b>
      ${(isOver || this.canStop) && html`<button class="bare stop" type="button">${isOver ? 'Close' : 'Stop'}</button>`}
      <p>${this.message}</p>
      ${!isOver && this.share !== undefined && html`
        <svg width="100%" height="4" aria-hidden="true">
          <rect class="base" width="100%" height="4"/>
          <rect class="part" width="${this.share * 100}%" height="4"/>
        </svg>`}
      ${['done', 'refused'].includes(this.outcome)
        && this.commands.map((line) => html`<rq-command line="${line}"></rq-command>`)}
      ${this.undo && html`<div class="undo">
        <span class="note">To undo this: <code>${this.undo.command}</code></span><button type="button">Undo</button>
      </div>`}`)
  }

  connectedCallback() {
    this.addEventListener('click', ({ target }) => {
      if (target.closest('.undo button')) {
        this.remove()
        this.undo.perform()
      }
      if (!target.closest('.stop')) return
      if (running.has(this)) this.isStopped = true
      else this.remove()
    })
  }
}

customElements.define('rq-toast', Toast)

// It appears with its first show(), update() or end().
export function createToast(commands = []) {
  const toast = Object.assign(document.createElement('rq-toast'), { commands })
  running.add(toast)
  return toast
}
