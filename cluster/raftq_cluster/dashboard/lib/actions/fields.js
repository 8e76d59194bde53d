// The fields of dialogs, and how their texts are read. A field has the name of the request's field, so that a refusal
// can name it. Invalid input throws the same error as a refusal by the node.
import { html } from '../html.js'
import { parseDuration } from '../format.js'
import { refusal } from '../api.js'
import { Verbatim } from '../json.js'

export const field = (label, name, value = '', hint = '') => html`
  <label class="field">${label}<input type="text" name="${name}" value="${value}" placeholder="${hint}"></label>`

export const textIn = (form, name) => form.get(name)?.trim() ?? ''

export function durationIn(form, name) {
  const ms = parseDuration(textIn(form, name))
  if (Number.isNaN(ms)) throw refusal('enter a duration such as 30s or 1h30m', name)
  return ms
}

export const valueField = (value) => html`
  <label class="field">Value (JSON)
    <textarea name="value" spellcheck="false">${JSON.stringify(value, null, 2)}</textarea>
  </label>`

// The value as typed, without the white space between its tokens.
export const valueTextIn = (form) => textIn(form, 'value').replace(/("[^"\\]*(?:\\.[^"\\]*)*")|\s+/g, '$1')

export function valueIn(form) {
  try {
    JSON.parse(form.get('value'))
  } catch ({ message }) {
    throw refusal(`this is not JSON: ${message}`, 'value')
  }
  return new Verbatim(valueTextIn(form))
}

export const destinationField = (queue) => field('Destination queue', 'to', '', `${queue}/parked`)

export function destinationIn(form) {
  if (!/^\S+$/.test(textIn(form, 'to'))) throw refusal('enter a queue name without spaces', 'to')
  return textIn(form, 'to')
}
