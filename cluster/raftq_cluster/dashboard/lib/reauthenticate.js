// Handles an expired or revoked token. The user signs in again in another tab, so that no input is lost in this one.
// Meanwhile, the dialog hides everything else (app.css).
import { html, render } from './html.js'

// Resolves to the new account, or to null if the dialog is dismissed.
export function reauthenticate(channelName) {
  const channel = new BroadcastChannel(channelName)
  const dialog = document.createElement('dialog')
  dialog.className = 'signed-out'
  dialog.setAttribute('aria-labelledby', 'ended')
  render(dialog, html`
    <form method="dialog">
      <div>
        <h2 id="ended">You are signed out</h2>
        <p class="note">Your token has expired or was revoked. Sign in again in another tab. This page keeps your input
          and then continues.</p>
      </div>
      <p class="actions"><a class="button primary"
        href="sign-in.html?for=${channelName}" target="_blank">Sign in again</a></p>
    </form>`)
  document.body.append(dialog)
  dialog.showModal()
  return new Promise((resolve) => {
    channel.onmessage = ({ data: account }) => {
      resolve(account)
      dialog.close()
    }
    dialog.addEventListener('close', () => {
      channel.close()
      dialog.remove()
      resolve(null)
    })
  })
}
