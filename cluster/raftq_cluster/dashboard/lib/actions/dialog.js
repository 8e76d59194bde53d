// The modal dialog of an action: its form, its commands, and why it was refused. Only perform.js opens it.
import { html, render } from '../html.js'
import { sentence } from '../format.js'
import '../command.js'

const FIELDS = 'input, select, textarea'

// The node names a field by its path, such as inserts[0].delay_ms. A form's field has the last part as its name.
function showRefusal(dialog, { field = '', message }) {
  const input = dialog.querySelector(`[name="${CSS.escape(field.split('.').at(-1).split('[')[0])}"]`)
  const box = input?.closest('fieldset') ?? input?.closest('label')
  const label = box ? (box.querySelector('legend') ?? box.firstChild).textContent : field
  const place = box ?? dialog.querySelector('.fields') // a long form scrolls
  place.after(dialog.querySelector('.form-error'))
  render(dialog.querySelector('.form-error'), html`<b>Refused.</b> ${
    label ? `${label.trim()}: ${sentence(message, false)}` : sentence(message)}`)
  input?.setAttribute('aria-invalid', 'true')
  const focused = input ?? dialog.querySelector('.primary')
  focused.focus()
  dialog.querySelector('.form-error').scrollIntoView({ block: 'nearest' })
}

// title, message and submit are texts, or functions of the form. onSubmit(form) returns an error if it was refused.
export function openDialog({ title, message, fields, submit, dismiss = 'Cancel', danger = false }, commands, onSubmit) {
  // After the key that has opened it, a second Enter must not confirm what cannot be undone.
  const startsOnDismiss = danger && document.activeElement.matches(':focus-visible')
  const dialog = document.createElement('dialog')
  dialog.setAttribute('aria-labelledby', 'dialog-title')
  render(dialog, html`
    <form>
      <div><h2 id="dialog-title"></h2><p class="note"></p></div>
      <div class="fields">${fields}</div>
      <p class="form-error" role="alert"></p>
      <div class="commands"></div>
      <p class="actions">
        ${dismiss && html`<button class="dismiss" type="button">${dismiss}</button>`}
        <button class="primary ${danger && 'danger'}"></button>
      </p>
    </form>`)
  const form = dialog.querySelector('form')
  const update = () => {
    const values = new FormData(form)
    for (const [selector, text] of Object.entries({ h2: title, 'h2 + .note': message, '.primary': submit })) {
      dialog.querySelector(selector).textContent = typeof text === 'function' ? text(values) : text
    }
    render(dialog.querySelector('.commands'),
      commands(values).map((line) => html`<rq-command line="${line}"></rq-command>`))
  }
  update()
  form.addEventListener('input', update)
  handleEvents(dialog, async () => {
    const error = await onSubmit(new FormData(form))
    update()
    return error
  })
  document.body.append(dialog)
  dialog.showModal()
  const first = startsOnDismiss ? dialog.querySelector('.dismiss') : form.querySelector(`${FIELDS}, .primary`)
  first.focus({ preventScroll: true })
  return dialog
}

// While a submission is in progress, the dialog can be neither edited, submitted nor cancelled.
function handleEvents(dialog, onSubmit) {
  const form = dialog.querySelector('form')
  let isBusy = false
  const setBusy = (is) => {
    isBusy = dialog.querySelector('.fields').inert = is
    for (const button of dialog.querySelectorAll('.actions button')) button.ariaDisabled = is
  }
  form.addEventListener('submit', async (event) => {
    event.preventDefault()
    if (isBusy || !dialog.open) return
    dialog.querySelector('.form-error').replaceChildren()
    for (const input of form.querySelectorAll(FIELDS)) input.removeAttribute('aria-invalid')
    setBusy(true)
    const error = await onSubmit()
    setBusy(false)
    if (error) showRefusal(dialog, error)
  })
  form.addEventListener('keydown', (event) => {
    const submits = event.target.matches('textarea') ? event.ctrlKey || event.metaKey : event.target.matches('select')
    if (event.key !== 'Enter' || !submits) return
    event.preventDefault()
    form.requestSubmit()
  })
  dialog.querySelector('.dismiss')?.addEventListener('click', () => isBusy || dialog.close())
  dialog.addEventListener('cancel', (event) => isBusy && event.preventDefault())
  dialog.addEventListener('close', () => dialog.remove())
}
