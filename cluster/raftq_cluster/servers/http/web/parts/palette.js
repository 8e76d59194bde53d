// The palette finds screens, queues and tasks, and does what the screen's buttons do. / opens it, ? shows the keys.
import { html, draw } from './html.js'
import { icon, queue } from './marks.js'
import { queues } from './cluster.js'
import { queuePage, SCREENS, taskPage } from './screens.js'

const MAX_FOUND = 12

const KEYS = [
  ['/', 'Find or do; also Ctrl K'],
  ['j k', 'Next, previous row'],
  ['x', 'Choose the row'],
  ['r', 'Run again'],
  ['e', 'Edit the task'],
  ['p', 'Pause the queue'],
  ['.', 'Hold what moves'],
  ...SCREENS.map((screen) => [`g ${screen.key}`, screen.title]),
]

const entry = (mark, text, goal, shown = text) => ({ mark, text, shown, ...goal })
const entries = (names) => [
  ...SCREENS.map(({ name, title, key, page }) => entry(name, title, { page, key: `g ${key}` })),
  entry('right', 'What may I do?', { page: 'token.html' }),
  ...[...document.querySelectorAll('main .head .presses > button:enabled')].map((press) =>
    entry('right', press.textContent.trim(), { press, key: press.dataset.key })),
  ...names.map((name) => entry('queues', name, { page: queuePage(name) }, queue(name))),
]

const keyList = () => html`
  <h2>Keys</h2>
  <div class="key-list">${KEYS.map(([keys, says]) => html`
    <p><span>${keys.split(' ').map((key) => html`<kbd>${key}</kbd>`)}</span>${says}</p>`)}
  </div>`

const searchField = () => html`
  <input type="search" role="combobox" aria-expanded="true" aria-controls="found" aria-label="Find or do"
    placeholder="A queue, a task’s id, a screen, a command" autocomplete="off">
  <ul id="found" role="listbox" aria-label="Found"></ul>`

const found = ({ mark, shown, key }, n, at) => html`
  <li id="found-${n}" role="option" aria-selected="${n === at}">${icon(mark)}<span>${shown}</span>
    ${key && html`<kbd>${key}</kbd>`}</li>`

export async function openPalette(part) {
  document.querySelector('dialog.palette')?.remove()
  const dialog = document.createElement('dialog')
  dialog.className = 'palette'
  dialog.setAttribute('aria-label', part === 'keys' ? 'Keys' : 'Find or do')
  draw(dialog, part === 'keys' ? keyList() : searchField())
  document.body.append(dialog)
  dialog.addEventListener('close', () => dialog.remove())
  dialog.addEventListener('click', ({ target }) => target === dialog && dialog.close())
  dialog.showModal()
  if (part === 'keys') return
  const show = search(dialog, entries([]))
  const names = await queues().then((list) => list.map(({ name }) => name), () => [])
  show(entries(names))
}

function search(dialog, first) {
  const input = dialog.querySelector('input')
  const list = dialog.querySelector('ul')
  let all = first
  let hits = []
  let at = 0

  const choose = (n) => {
    at = Math.max(0, Math.min(hits.length - 1, n))
    draw(list, hits.map((hit, i) => found(hit, i, at)))
    list.children[at]?.scrollIntoView({ block: 'nearest' })
    input.setAttribute('aria-activedescendant', `found-${at}`)
  }
  const show = () => {
    const wanted = input.value.trim()
    const words = wanted.toLowerCase().split(/\s+/)
    hits = all.filter(({ text }) => words.every((word) => text.toLowerCase().includes(word))).slice(0, MAX_FOUND)
    if (wanted && words.length === 1) hits.push(entry('right', `The task ${wanted}`, { page: taskPage(wanted) }))
    choose(0)
  }
  const go = (hit) => {
    dialog.close()
    if (hit?.page) location.href = hit.page
    else hit?.press.click()
  }
  input.addEventListener('input', show)
  input.addEventListener('keydown', (event) => {
    if (event.key === 'Escape') dialog.close() // a search field would only empty itself
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key]
    if (!step && event.key !== 'Enter') return
    event.preventDefault()
    if (step) choose(at + step)
    else go(hits[at])
  })
  list.addEventListener('click', ({ target }) => go(hits[[...list.children].indexOf(target.closest('li'))]))
  show()
  return (more) => {
    all = more
    show()
  }
}
