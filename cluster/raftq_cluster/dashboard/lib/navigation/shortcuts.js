// Keyboard shortcuts. A button's data-key is its shortcut; the command palette lists them all.
import { openPalette } from './palette.js'
import { PAGES } from './routes.js'

const isTyping = ({ target }) => target.matches?.('input:not([type="checkbox"]), textarea, select')
const acceptsShortcut = (event) => !isTyping(event) && !event.altKey && !document.querySelector('dialog[open]')

function step(by) {
  const rows = [...document.querySelectorAll('main .row-link')]
  rows[Math.max(0, Math.min(rows.length - 1, rows.indexOf(document.activeElement) + by))]?.focus()
}

const KEYS = {
  '/': () => openPalette(),
  '?': () => openPalette('keys'),
  j: () => step(1),
  k: () => step(-1),
  x: () => document.activeElement.closest('tr')?.querySelector('input[type="checkbox"]')?.click(),
}

let afterG = false

addEventListener('keydown', (event) => {
  if (!acceptsShortcut(event)) return
  const isCommand = event.ctrlKey || event.metaKey
  const destination = afterG && PAGES.find(({ key }) => key === event.key)
  afterG = event.key === 'g' && !isCommand
  if (destination) {
    location.href = destination.page
  } else if (isCommand ? event.key === 'k' : KEYS[event.key]) {
    event.preventDefault()
    ;(isCommand ? openPalette : KEYS[event.key])()
  } else if (!isCommand && !event.repeat) {
    const button = document.querySelector(`main > :not([inert]) [data-key="${CSS.escape(event.key)}"]:enabled`)
    if (button) event.preventDefault() // or the key would be typed into the dialog
    button?.click()
  }
})
