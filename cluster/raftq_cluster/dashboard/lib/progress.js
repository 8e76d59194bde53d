// <rq-progress>: a toast with an action's progress, a Stop button, and finally the result.
import { html, render } from './html.js'
import { exact } from './format.js'
import { ApiError, isOutcomeUnknown } from './api.js'
import './command.js'

const confirmUnload = (event) => event.preventDefault()

class Progress extends HTMLElement {
  // total: the number of tasks. done(n): the final message.
  start({ total, done, command, canStop = true }) {
    Object.assign(this, { total, done, command, canStop, n: 0, isStopped: false, isOver: false, message: '' })
    this.setAttribute('role', 'status')
    const last = document.querySelector('rq-progress')
    if (last?.isOver) last.dismiss()
    last?.remove()
    document.body.append(this)
    this.addEventListener('click', ({ target }) => target.closest('.stop') && this.dismiss())
    addEventListener('beforeunload', confirmUnload) // the action runs in this tab
    this.show()
    return this
  }

  dismiss() {
    if (this.isOver) this.remove()
    this.isStopped = true
  }

  add(n, message = '') {
    this.n += n
    this.message = message
    this.show()
  }

  // Removes the toast without a result.
  discard() {
    removeEventListener('beforeunload', confirmUnload)
    this.remove()
  }

  // message: why it ended early, if it did.
  end(message = '') {
    this.isOver = true
    this.message = message
    removeEventListener('beforeunload', confirmUnload)
    this.show()
  }

  get text() {
    if (!this.isOver) return this.message || `${exact(this.n)} of ${exact(this.total)}`
    const ended = `${this.isStopped && this.n < this.total ? 'Stopped: ' : ''}${this.done(this.n)}`
    return this.message ? `${ended}. ${this.message}` : ended
  }

  show() {
    render(this, html`
      <p>${this.text}</p>
      ${(this.isOver || this.canStop)
        && html`<button class="bare stop" type="button">${this.isOver ? 'Close' : 'Stop'}</button>`}
      ${this.total > 1 && html`
        <svg width="100%" height="4" aria-hidden="true">
          <rect class="base" width="100%" height="4"/>
          <rect class="part" width="${(this.n / this.total) * 100}%" height="4"/>
        </svg>`}
      ${this.isOver && this.command && html`<rq-command line="${this.command}"></rq-command>`}`)
  }
}

customElements.define('rq-progress', Progress)
export const progress = (what) => document.createElement('rq-progress').start(what)

// Runs one write, and shows its result with the equivalent command. message: text, or a function of the response.
export async function runAction(perform, message, command) {
  try {
    const response = await perform()
    progress({ total: 1, done: () => (typeof message === 'function' ? message(response) : message), command }).end()
    return response
  } catch (error) {
    if (!(error instanceof ApiError)) throw error
    const outcome = isOutcomeUnknown(error) ? 'Outcome unknown' : 'The action failed'
    progress({ total: 1, done: () => outcome }).end(error.message)
    return null
  }
}
