// Components that the pages share: header, tables, sections, buttons.
import { html } from './html.js'
import { icon } from './icons.js'
import { missing } from './cluster.js'
import { taskPage } from './routes.js'

export const pageHeader = ({ breadcrumb, title, message, actions }) => html`
  <header class="head">
    <div>
      ${breadcrumb && html`<p class="breadcrumb">${breadcrumb}</p>`}
      <h1>${title}</h1>
      <p class="summary">${message}</p>
    </div>
    ${actions && html`<div class="actions">${actions}</div>`}
  </header>`

// name: the page's action or method. key: its shortcut. requires: permissions, such as delete:/mail/err.
export function button(name, text, { key, kind = '', requires = '', value } = {}) {
  const lacks = missing(requires)
  return html`
    <button class="${kind}" type="button" data-action="${name}" ${key && html`data-key="${key}"`}
      ${value !== undefined && html`value="${value}"`}
      ${lacks && html`disabled title="Missing permission: ${lacks}"`}>${text}</button>`
}

// columns: ['Waiting', 'n wide']. n is numeric, wide is hidden on phones, sr-only is for screen readers.
export const table = (name, columns, rows) => html`
  <table class="${name}">
    <thead><tr>${columns.map(([title, kind = '', sorted]) => html`
      <th class="${kind}" ${sorted && html`aria-sort="${sorted}"`}>${title}</th>`)}</tr></thead>
    <tbody>${rows}</tbody>
  </table>`

export const section = (title, aside, content) => html`
  <section class="section" aria-label="${title}">
    <header><h2>${title}</h2>${aside && html`<span class="note">${aside}</span>`}</header>
    ${content}
  </section>`

// A labelled figure in a <dl>.
export const stat = (name, value) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`

// A list of facts by their titles. Those without a value are left out.
export const details = (facts) =>
  html`<dl class="details">${Object.entries(facts).map(([title, value]) => !!value && html`
    <dt>${title}</dt><dd>${value}</dd>`)}</dl>`

// The same, side by side.
export const factStrip = (facts) =>
  html`<dl class="facts">${Object.entries(facts).map(([title, value]) => !!value && html`
    <div><dt>${title}</dt><dd>${value}</dd></div>`)}</dl>`

// A segmented control. It calls the page method `name`.
export const segmented = (name, label, options, selected) => html`
  <div class="segmented" role="group" aria-label="${label}">
    ${options.map((option) => html`
      <button type="button" data-action="${name}" value="${option}"
        aria-pressed="${option === selected}">${option}</button>`)}
  </div>`

export const filter = (label, placeholder, more) => html`
  <form class="filters" role="search">
    <input type="search" aria-label="${label}" placeholder="${placeholder}">${more}
  </form>`

export const searchForm = (fields, kind = '') => html`
  <form class="filters history-search ${kind}"
    role="search">${fields}<button class="primary" type="submit">Search</button></form>`

export const groupField = (group) => html`
  <label class="field">Group<input type="text" name="group" value="${group}"
    maxlength="64" pattern="\\s*\\S*\\s*" placeholder="all"></label>`

// Restricts a page to one group, by its `urlOfGroup(name)`. With a label, it also has a field for
// the page's `onSearch`.
export const groupFilter = (group, label) => searchForm(
  [label && html`<label class="field text">${label}<input type="search"></label>`, groupField(group)], 'group-filter')

export const inGroup = (group) => (group ? ` in group ${group}` : '')

export const notice = (severity, title, message, next) => html`
  <div class="notice ${severity}" role="status">
    ${icon(severity)}<div><p><b>${title}</b></p><p>${message}</p>${next}</div>
  </div>`

// The node's explanation of why a task is waiting.
export function waitReason({ text, task: id, do: next }) {
  const [before, after] = id ? text.split(id) : [text]
  const link = after !== undefined && html`<a class="id" href="${taskPage(id)}">${id}</a>`
  return html`${before}${link}${after}.${next && html` <b>Next step:</b> ${next}`}`
}

// An empty state, with a suggested next step.
export const empty = (title, message, next) => html`
  <section class="empty"><h2>${title}</h2><p>${message}</p>${next}</section>`
