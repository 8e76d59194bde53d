// Opens the page for the URL. With the Navigation API, the sidebar and the modules persist across pages. Other browsers
// do a full page load.
import './sidebar.js'
import { startOver } from '../api.js'
import { watchNode } from '../watchdog.js'
import { pageOf } from './routes.js'

const MAX_AGE_MS = 3_600_000 // after this, navigation does a full load, because the node may have been upgraded

const [sidebar, main] = [document.querySelector('rq-sidebar'), document.querySelector('main')]

async function open() {
  const { href } = location
  const name = pageOf(location)
  await import(`../../pages/${name}.js`)
  if (location.href !== href) return // superseded by a later navigation
  const page = document.createElement(`rq-${name}`)
  page.prefill(main.firstElementChild)
  main.replaceChildren(page)
  sidebar.show()
}

async function navigate() {
  for (const dialog of document.querySelectorAll('dialog[open]')) dialog.close()
  await open().catch(() => location.reload()) // modules of different versions are incompatible
  main.focus({ preventScroll: true })
}

globalThis.navigation?.addEventListener('navigate', (event) => {
  const isOther = event.canIntercept && !event.hashChange && event.navigationType !== 'reload'
  if (isOther && pageOf(new URL(event.destination.url)) && performance.now() < MAX_AGE_MS) {
    event.intercept({ handler: navigate, focusReset: 'manual' })
  }
})

// The browser has kept this document for its Back button, but the token may have changed since.
addEventListener('pageshow', ({ persisted }) => persisted && startOver())

watchNode(() => {
  sidebar.checkNode()
  main.firstElementChild?.checkAge()
})

open()
