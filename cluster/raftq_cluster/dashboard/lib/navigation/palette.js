// The command palette: finds pages, queues, tasks, workflows by key, and the current page's
// actions. / opens it, ? lists the shortcuts.
import { html, render } from '../html.js'
import { icon, queue } from '../icons.js'
import { queues } from '../cluster.js'
import { historyPage, isHeaderFilter, PAGES, queuePage, taskPage, tracePage } from './routes.js'
import { workflowPage, workflowsByKey } from '../workflows/workflow-list.js'

const MAX_FOUND = 12
const MAX_WORKFLOWS = 5
const TYPING_MS = 150
// The ids that the Python client and the nodes generate, and those of their children.
const GENERATED_ID = /^([0-9a-f]{20}|[0-9a-z]{12}[0-9a-f]{19,})[\d.]*$/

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

const entry = (mark, text, target, shown = text) => ({ mark, text, shown, ...target })
const entries = (names) => [
  ...PAGES.map(({ name, title, key, page }) => entry(name, title, { page, key: `g ${key}` })),
  entry('right', 'Topics', { page: 'topics.html' }),
  entry('right', 'Permissions', { page: 'token.html' }),
  ...[...document.querySelectorAll('main .head .actions > button:enabled')].map((button) =>
    entry('right', button.textContent.trim(), { button, key: button.dataset.key })),
  ...names.map((name) => entry('queues', name, { page: queuePage(name) }, queue(name))),
]

const workflowEntry = (workflow) => entry(workflow.state, workflow.key, { page: workflowPage(workflow) }, html`
  <b>${workflow.key}</b> <small>${workflow.workflow}: ${workflow.status}</small>`)

const keyList = () => html`
  <h2>Keyboard shortcuts</h2>
  <div class="key-list">${KEYS.map(([keys, message]) => html`
    <p><span>${keys.split(' ').map((key) => html`<kbd>${key}</kbd>`)}</span>${message}</p>`)}
  </div>`

const searchField = () => html`
  <input type="search" role="combobox" aria-expanded="true" aria-controls="found" aria-label="Search"
    placeholder="Search queues, jobs, keys, headers (order=123), pages and actions" autocomplete="off">
  <ul id="found" role="listbox" aria-label="Results"></ul>`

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
  let byKey = []
  let timer

  const select = (n) => {
    at = Math.max(0, Math.min(hits.length - 1, n))
    render(list, hits.map((hit, i) => found(hit, i, at)))
    list.children[at]?.scrollIntoView({ block: 'nearest' })
    input.setAttribute('aria-activedescendant', `found-${at}`)
  }
  const show = () => {
    const wanted = input.value.trim()
    const words = wanted.toLowerCase().split(/\s+/)
    hits = all.filter(({ text }) => words.every((word) => text.toLowerCase().includes(word))).slice(0, MAX_FOUND)
    hits.push(...byKey.filter(({ text }) => wanted && text.startsWith(wanted)))
    const task = words.length === 1 && entry('right', `Go to task ${wanted}`, { page: taskPage(wanted) })
    const jobs = entry('history', `Search the job history for ${wanted}`, { page: historyPage({ text: wanted }) })
    const traced = entry('history', `Find jobs with the header ${wanted}`, { page: tracePage({ header: wanted }) })
    if (isHeaderFilter(wanted)) hits.push(traced)
    if (wanted) hits.push(...(GENERATED_ID.test(wanted) ? [task, jobs] : [jobs, task]).filter(Boolean))
    select(0)
  }
  const go = (hit) => {
    dialog.close()
    if (hit?.page) location.href = hit.page
    else hit?.button.click()
  }
  const findWorkflows = async () => {
    const wanted = input.value.trim()
    const workflows = wanted ? await workflowsByKey(wanted, MAX_WORKFLOWS) : []
    if (wanted !== input.value.trim()) return
    byKey = workflows.map(workflowEntry)
    if (byKey.length) show()
  }
  input.addEventListener('input', () => {
    show()
    clearTimeout(timer)
    timer = setTimeout(findWorkflows, TYPING_MS)
  })
  input.addEventListener('keydown', (event) => {
    if (event.key === 'Escape') dialog.close() // a search field would only clear itself
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key]
    if (!step && event.key !== 'Enter') return
    event.preventDefault()
    if (step) select(at + step)
    else go(hits[at])
  })
  list.addEventListener('click', ({ target }) => go(hits[[...list.children].indexOf(target.closest('li'))]))
  show()
  return (more) => {
    all = more
    show()
  }
}
