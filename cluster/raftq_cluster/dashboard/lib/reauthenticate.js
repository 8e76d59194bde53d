// Handles an expired token. The user signs in again in another tab, so that no input is lost in this one.
import { html, render } from './html.js'

export function reauthenticate(token, channelName) {
  const channel = new BroadcastChannel(channelName)
  const dialog = document.createElement('dialog')
  dialog.setAttribute('aria-labelledby', 'ended')
  render(dialog, html`
    <form method="dialog">
      <div>
        <h2 id="ended">Your session has expired</h2>
        <p class="note">Sign in again in another tab. This page keeps your input and then continues.</p>
      </div>
      <p class="actions"><a class="button primary"
        href="sign-in.html?for=${channelName}" target="_blank">Sign in again</a></p>
    </form>`)
  document.body.append(dialog)
  dialog.showModal()
  return new Promise((resolve) => {
    channel.onmessage = ({ data: account }) => {
      token.save(account)
      dialog.close()
    }
    dialog.addEventListener('close', () => { // without a token, the next request prompts again
      channel.close()
      dialog.remove()
      resolve()
    })
  })
}
