// The token has ended while the page is open. The reader signs in in another tab, so that nothing is lost here.
import { html, draw } from './html.js'

export function signInAgain(token, here) {
  const channel = new BroadcastChannel(here)
  const dialog = document.createElement('dialog')
  dialog.setAttribute('aria-labelledby', 'ended')
  draw(dialog, html`
    <form method="dialog">
      <div>
        <h2 id="ended">Your sign-in has ended</h2>
        <p class="note">Sign in again in another tab. This page stays as it is, and then goes on.</p>
      </div>
      <p class="presses"><a class="button chief" href="sign-in.html?for=${here}" target="_blank">Sign in again</a></p>
    </form>`)
  document.body.append(dialog)
  dialog.showModal()
  return new Promise((resolve) => {
    channel.onmessage = ({ data: account }) => {
      token.keep(account)
      dialog.close()
    }
    dialog.addEventListener('close', () => { // without a token, the next request asks again
      channel.close()
      dialog.remove()
      resolve()
    })
  })
}
