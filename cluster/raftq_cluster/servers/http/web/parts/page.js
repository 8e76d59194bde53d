// What every screen is made of: its head, its tables, its sections, its presses.
import { html } from './html.js'
import { icon } from './marks.js'
import { missing } from './cluster.js'
import { taskPage } from './screens.js'

// The headline answers the screen's question; the sentence below says what follows from it.
export const head = ({ trail, title, says, presses }) => html`
  <header class="head">
    <div>
      ${trail && html`<p class="trail">${trail}</p>`}
      <h1>${title}</h1>
      <p class="says">${says}</p>
    </div>
    ${presses && html`<div class="presses">${presses}</div>`}
  </header>`

// name: the method of the screen that it calls. key: the key that presses it. needs: permissions, as delete:/mail/err.
export function press(name, text, { key, kind = '', needs = '', value } = {}) {
  const lacks = missing(needs)
  return html`
    <button class="${kind}" type="button" data-press="${name}" ${key && html`data-key="${key}"`}
      ${value !== undefined && html`value="${value}"`}
      ${lacks && html`disabled title="Your token needs ${lacks}"`}>${text}</button>`
}

// heads: ['Waiting', 'n wide']: n is a number, wide leaves on a phone, unseen is for screen readers.
export const table = (name, heads, rows) => html`
  <table class="${name}">
    <thead><tr>${heads.map(([title, kind = '', sorted]) => html`
      <th class="${kind}" ${sorted && html`aria-sort="${sorted}"`}>${title}</th>`)}</tr></thead>
    <tbody>${rows}</tbody>
  </table>`

export const section = (title, aside, content) => html`
  <section class="section" aria-label="${title}">
    <header><h2>${title}</h2>${aside && html`<span class="note">${aside}</span>`}</header>
    ${content}
  </section>`

// One of several: words are the choices, chosen is pressed. Calls the screen's method with this name.
export const choice = (name, label, words, chosen) => html`
  <div class="choice" role="group" aria-label="${label}">
    ${words.map((word) => html`
      <button type="button" data-press="${name}" value="${word}" aria-pressed="${word === chosen}">${word}</button>`)}
  </div>`

export const filter = (label, placeholder, more) => html`
  <form class="filters" role="search">
    <input type="search" aria-label="${label}" placeholder="${placeholder}">${more}
  </form>`

export const notice = (how, what, says, next) => html`
  <div class="notice ${how}" role="status">
    ${icon(how)}<div><p><b>${what}</b></p><p>${says}</p>${next}</div>
  </div>`

// Why a task waits, as the node says it.
export function because({ text, task: id, do: next }) {
  const [before, after] = id ? text.split(id) : [text]
  return html`${before}${after !== undefined && html`<a class="id" href="${taskPage(id)}">${id}</a>`}${after}.${next && html` <b>Next:</b> ${next}`}`
}

// Instead of rows: what is so, why, and the next step.
export const empty = (title, says, next) => html`
  <section class="empty"><h2>${title}</h2><p>${says}</p>${next}</section>`
