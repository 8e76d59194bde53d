// The modal dialog for forms and for confirming bulk or irreversible actions. Resolves to its FormData, or null.
import { html, render } from './html.js'
import { parse } from './api.js'
import './command.js'

// commands(form) returns the equivalent CLI commands. check(form) returns a validation error, if any.
// message can also be a function of the form. error is shown until the form is submitted.
export function openDialog({
  title, message, fields, commands = () => [], submit, dismiss = 'Cancel', check, error, danger = false,
}) {
  const dialog = document.createElement('dialog')
  dialog.setAttribute('aria-labelledby', 'dialog-title')
  render(dialog, html`
    <form method="dialog">
      <div><h2 id="dialog-title">${title}</h2><p class="note"></p></div>
      ${fields}
      <p class="form-error" role="alert">${error}</p>
      <div class="commands"></div>
      <p class="actions">
        <button value="" formnovalidate>${dismiss}</button>
        <button class="primary ${danger && 'danger'}" value="yes">${submit}</button>
      </p>
    </form>`)
  const form = dialog.querySelector('form')
  const update = () => {
    const values = new FormData(form)
    render(dialog.querySelector('h2 + .note'), html`${typeof message === 'function' ? message(values) : message}`)
    render(dialog.querySelector('.commands'),
      commands(values).map((line) => html`<rq-command line="${line}"></rq-command>`))
  }
  update()
  form.addEventListener('input', update)
  document.body.append(dialog)
  dialog.showModal()
  dialog.querySelector(danger ? 'button[value=""]' : 'button.primary').focus({ preventScroll: true })
  form.addEventListener('submit', (event) => {
    const invalid = event.submitter?.value && check?.(new FormData(form))
    dialog.querySelector('.form-error').textContent = invalid || ''
    if (invalid) event.preventDefault()
  })
  return new Promise((resolve) => {
    dialog.addEventListener('close', () => {
      dialog.remove()
      resolve(dialog.returnValue ? new FormData(form) : null)
    })
  })
}

// The value as compact JSON, or as typed if it is invalid.
export function valueOf(form) {
  try {
    return JSON.stringify(parse(form.get('value')))
  } catch {
    return form.get('value')
  }
}

export function checkValue(form) {
  try {
    parse(form.get('value'))
    return ''
  } catch ({ message }) {
    return `Invalid JSON: ${message}`
  }
}

export const field = (label, name, value = '', hint = '') => html`
  <label class="field">${label}<input type="text" name="${name}" value="${value}" placeholder="${hint}"></label>`

export const valueField = (value) => html`
  <label class="field">Value (JSON)
    <textarea name="value" spellcheck="false">${JSON.stringify(value, null, 2)}</textarea>
  </label>`
