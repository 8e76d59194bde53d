// Components that the pages share: header, tables, sections, buttons.
import { html } from './html.js'
import { exact } from './format.js'
import { icon } from './icons.js'
import { missing } from './cluster.js'
import { taskPage } from './navigation/routes.js'

const MAX_HINTS = 5
const MAX_EARLIER = 20 // cursors in a URL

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

// The values of a search form.
export const entered = (form) =>
  Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]))

// For a filter by function that has found nothing: links to the known paths that contain it as a segment.
export function pathHint(path, known, urlOf) {
  if (!path || known.some((name) => `${name}/`.startsWith(`${path}/`))) return null
  const part = `/${path.replace(/^\/|\/$/g, '')}/`
  const similar = [...new Set(known.filter((name) => `${name}/`.includes(part)))].slice(0, MAX_HINTS)
  if (!similar.length) return !path.startsWith('/') && html`<p>A function has a whole path, such as /shop/mail.</p>`
  return html`<p>Did you mean ${similar.map((name, n) => html`${n > 0 && ' or '}<a
    href="${urlOf(name)}">${name}</a>`)}?</p>`
}

// The node's cursors lead only forward, so the URL has the page's number, and the cursors of the last pages before it.
// The tab remembers the cursors of the pages before those.
const pageNumber = () => Number(new URLSearchParams(location.search).get('page')) || 1

// next: the cursor of the next page, if there is one. kept: parameters that the links need besides the URL's.
export function pager(next, kept = {}) {
  const params = new URLSearchParams(location.search)
  const [number, earlier] = [pageNumber(), params.getAll('earlier')]
  const filters = new URLSearchParams({ ...Object.fromEntries(params), ...kept })
  for (const name of ['page', 'cursor', 'earlier']) filters.delete(name)
  const keyOf = (page) => `raftq-cursor ${location.pathname}?${filters} ${page}`
  if (next) sessionStorage.setItem(keyOf(number), params.get('cursor') ?? '')
  const remembered = sessionStorage.getItem(keyOf(number - 1))
  if (!earlier.length && remembered !== null) earlier.push(remembered)
  const link = (text, page, cursors) => {
    const query = new URLSearchParams(filters)
    if (page > 1) query.set('page', page)
    if (cursors.at(-1)) query.set('cursor', cursors.at(-1))
    for (const cursor of cursors.slice(-MAX_EARLIER, -1)) query.append('earlier', cursor)
    return html`<a class="button" href="${location.pathname}?${query}">${text}</a>`
  }
  return (number > 1 || !!next) && html`<nav class="actions foot" aria-label="Pages">
    <span class="note">Page ${number}</span>
    ${number > 1 && link('First page', 1, [])}
    ${earlier.length > 0 && link('Previous page', number - 1, earlier)}
    ${!!next && link('Next page', number + 1, [...earlier, params.get('cursor') ?? '', next])}</nav>`
}

// How many results a search has found. A later page knows only its own.
export function foundText(n, noun, hasMore) {
  const plural = `${noun}${n === 1 ? '' : 's'}`
  if (pageNumber() > 1) return `${exact(n)} more ${plural} on page ${pageNumber()}`
  return hasMore && n ? `${exact(n)}+ ${noun}s found` : `${n ? exact(n) : 'No'} ${plural} found`
}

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
