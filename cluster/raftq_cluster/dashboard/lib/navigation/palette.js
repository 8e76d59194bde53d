// The command palette: the dialog of the search (search.js). / opens it, ? lists the shortcuts.
import { html, render } from '../html.js'
import { icon } from '../icons.js'
import { PAGES } from './routes.js'
import { loadLists, lookUp, results, targetOf } from './search.js'

const TYPING_MS = 150

const KEYS = [
  ['/', 'Search (also Ctrl K)'],
  ['j k', 'Next, previous row'],
  ['x', 'Select row'],
  ['r', 'Requeue'],
  ['e', 'Edit task'],
  ['p', 'Pause or resume queue'],
  ['.', 'Pause live events'],
  ...PAGES.map((item) => [`g ${item.key}`, item.title]),
]

const keyList = () => html`
  <h2>Keyboard shortcuts</h2>
  <div class="key-list">${KEYS.map(([keys, message]) => html`
    <p><span>${keys.split(' ').map((key) => html`<kbd>${key}</kbd>`)}</span>${message}</p>`)}
  </div>`

const searchField = () => html`
  <input type="search" role="combobox" aria-expanded="true" aria-controls="found" aria-label="Search"
    placeholder="Search names, keys, groups, headers (order=123), pages and actions" autocomplete="off">
  <ul id="found" role="listbox" aria-label="Results"></ul>
  <p class="note" role="status"></p>`

const found = ({ mark, shown, key }, n, at) => html`
  <li id="found-${n}" role="option" aria-selected="${n === at}">${icon(mark)}<span>${shown}</span>
    ${key && html`<kbd>${key}</kbd>`}</li>`

export async function openPalette(part) {
  document.querySelector('dialog.palette')?.remove()
  const dialog = document.createElement('dialog')
  dialog.className = 'palette'
  dialog.setAttribute('aria-label', part === 'keys' ? 'Keyboard shortcuts' : 'Search')
  render(dialog, part === 'keys' ? keyList() : searchField())
  document.body.append(dialog)
  dialog.addEventListener('close', () => dialog.remove())
  dialog.addEventListener('click', ({ target }) => target === dialog && dialog.close())
  dialog.showModal()
  if (part !== 'keys') new Search(dialog).start()
}

class Search {
  hits = []
  at = 0
  isChosen = false // whether the user has moved the selection
  lists = []
  loading = loadLists().then((lists) => {
    this.lists = lists
    this.show()
  })

  constructor(dialog) {
    this.dialog = dialog
    this.input = dialog.querySelector('input')
    this.list = dialog.querySelector('ul')
  }

  get wanted() { return this.input.value.trim() }

  start() {
    this.input.addEventListener('input', () => this.onInput())
    this.input.addEventListener('keydown', (event) => this.onKey(event))
    this.list.addEventListener('click', ({ target }) =>
      this.go(this.hits[[...this.list.children].indexOf(target.closest('li'))]))
    this.show()
  }

  onInput() {
    Object.assign(this, { answers: null, isChosen: false, isEntered: false })
    this.show()
    clearTimeout(this.timer)
    if (this.wanted) this.timer = setTimeout(() => this.ask(this.wanted), TYPING_MS)
  }

  async ask(wanted) {
    await this.loading
    const answers = await lookUp(wanted, this.lists)
    if (wanted !== this.wanted || !this.dialog.open) return
    this.answers = answers
    this.show()
    if (this.isEntered) this.go(this.hits[this.at])
  }

  onKey(event) {
    if (event.key === 'Escape') this.dialog.close() // a search field would only clear itself
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key]
    if (!step && event.key !== 'Enter') return
    event.preventDefault()
    this.isEntered = !step
    this.isChosen ||= !!step
    const hit = this.hits[this.at]
    // Enter waits for the node's answers, which may have a better match. The menu's pages must open in an outage too.
    const isSettled = this.answers || this.isChosen || PAGES.some(({ page }) => page === hit.page)
    if (step) this.select(this.at + step)
    else if (isSettled) this.go(hit)
  }

  show() {
    const chosen = this.isChosen && targetOf(this.hits[this.at])
    const { hits, note } = results(this.wanted, [...this.lists, ...this.answers ?? []])
    this.hits = hits
    this.dialog.querySelector('.note').textContent = this.wanted && !this.answers ? 'Searching…' : note
    this.select(hits.findIndex((hit) => targetOf(hit) === chosen))
  }

  select(n) {
    this.at = Math.max(0, Math.min(this.hits.length - 1, n))
    render(this.list, this.hits.map((hit, i) => found(hit, i, this.at)))
    this.list.children[this.at]?.scrollIntoView({ block: 'nearest' })
    this.input.setAttribute('aria-activedescendant', `found-${this.at}`)
  }

  go(hit) {
    this.dialog.close()
    if (hit?.page) location.href = hit.page
    else hit?.button.click()
  }
}
