// The one path of every action. Nothing else can write, or open a form. An action is an object with:
//   dialog          optional: see dialog.js
//   commands(form)  the equivalent CLI commands
//   run(run)        gets a Run, and returns what it has done or throws an ApiError. Without it, a dialog only informs.
import { ApiError, change } from '../api.js'
import { sentence } from '../format.js'
import { openDialog } from './dialog.js'
import { createToast } from './toast.js'

const CHECK = 'It may have been applied, or may still be. Check that before you repeat it.'

// One submission of an action.
class Run {
  isInDoubt = false // whether a write may have been applied without a response
  applied = '' // what has been done so far
  outcome = 'done' // if the action returns; see toast.js
  nextPage = '' // opens when the action is done

  constructor(form, toast, release) { Object.assign(this, { form, toast, release }) }

  write = (path, body, method = 'POST') => change(method, path, body, () => { this.isInDoubt = true })

  // Moves a long action from its dialog into a toast with a Stop button. share: how much of it is done, from 0 to 1.
  report(message, share) {
    this.release()
    this.toast.update(message, share)
  }

  // Adds a button for this action, and its command, to the outcome.
  offerUndo(action) {
    this.toast.undo = { command: action.commands().join(' && '), perform: () => perform(() => action) }
    this.toast.isKept = true
  }

  get isStopped() { return this.toast.isStopped }

  // -> [outcome, message]
  outcomeOf(error) {
    const message = [this.applied, sentence(error.message)].filter(Boolean).join('. ')
    if (this.isInDoubt || error.code === 'outcome_unknown') return ['unknown', `${message} ${CHECK}`]
    return [this.applied ? 'stopped' : 'refused', message]
  }
}

// Returns the error if the action was refused while its dialog is open. Any other outcome goes to a toast.
async function submit(action, form, dialog, release) {
  const toast = createToast(action.commands(form))
  const run = new Run(form, toast, release)
  if (!dialog) toast.show()
  try {
    const message = await action.run(run)
    toast.end(run.isStopped ? 'stopped' : run.outcome, message)
    if (run.nextPage) location.href = run.nextPage
  } catch (error) {
    if (!(error instanceof ApiError)) {
      run.isInDoubt = true
      reportError(error)
    }
    const [outcome, message] = run.outcomeOf(error)
    if (outcome === 'refused' && dialog?.open) {
      toast.discard()
      return error
    }
    toast.end(outcome, message)
  }
  release()
  return null
}

// prepare() returns the action, or throws an ApiError. The promise resolves when the action has ended, was dismissed,
// or continues in a toast.
export async function perform(prepare) {
  let action
  try {
    action = await prepare()
  } catch (error) {
    if (!(error instanceof ApiError)) throw error
    createToast().end('refused', sentence(error.message))
    return
  }
  await new Promise((resolve) => {
    if (!action.dialog) {
      submit(action, new FormData(), null, resolve)
      return
    }
    const dialog = openDialog(action.dialog, action.commands,
      (form) => (action.run ? submit(action, form, dialog, () => dialog.close()) : dialog.close()))
    dialog.addEventListener('close', resolve)
  })
}

// The second click of a double click, and a key that is held down, would hit whatever the first has put there.
const CONTROLS = '[data-action], dialog :is(button, li), rq-toast button'
let isOnControl = false
function ignore(event) {
  event.preventDefault()
  event.stopPropagation()
}
for (const type of ['mousedown', 'click']) {
  addEventListener(type, (event) => {
    if (event.detail <= 1) isOnControl = !!event.target.closest(CONTROLS)
    else if (isOnControl) ignore(event)
  }, true)
}
addEventListener('keydown', (event) =>
  event.repeat && event.key === 'Enter' && !event.target.matches('textarea') && ignore(event), true)
