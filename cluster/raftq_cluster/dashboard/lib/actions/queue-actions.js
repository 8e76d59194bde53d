// The actions on one queue (perform.js): pause and resume it or a group, add a task, and change its settings.
import { html } from '../html.js'
import { exact, line, shellQuote } from '../format.js'
import { byUser, movedOn, read, refusal } from '../api.js'
import { durationIn, field, textIn, valueField, valueIn, valueTextIn } from './fields.js'
import { settingOf } from '../model.js'
import { SETTINGS } from '../queue-settings.js'
import { namesOf } from '../topics.js'

const MAX_NAMED = 20 // queues in a dialog
const OF_LIMITS = [
  'paused', 'max_running', 'rate', 'max_running_per_group', 'rate_per_group', 'burst', 'shared', 'budgets',
]
const OF_BUDGETS = ['rate', 'rate_per_group', 'shared', 'unit']

// Only SQS queues, /sqs/NAME, have a retention.
export const settingsFor = (name, { shared, unit }) => SETTINGS.filter((each) => (shared
  ? (unit ? OF_BUDGETS : OF_LIMITS).includes(each.name)
  : !['unit', 'budgets'].includes(each.name) && (each.name !== 'retention_ms' || /^\/sqs\/[^/]*$/.test(name))))

// An undefined field is removed; omitted fields are unchanged.
const configure = (write, pattern, fields) =>
  write('/v1/settings', byUser({ pattern, ...fields, only: Object.keys(fields) }), 'PUT')

function listed(names) {
  const more = names.length > MAX_NAMED ? ` and ${exact(names.length - MAX_NAMED)} more` : ''
  return names.slice(0, MAX_NAMED).join(', ') + more
}

// Settings belong to patterns, so those of a queue whose name ends in * also apply to others. -> a warning, or ''
async function patternWarning(name) {
  if (!name.endsWith('*')) return ''
  const prefix = name.slice(0, -1)
  const { functions } = await read('/v1/job-counts', { prefix })
  const names = functions.map((each) => each.name)
  return `${name} is a pattern: this applies to every queue whose name begins with “${prefix}”, also to future ones.${
    names.length ? ` Those with tasks: ${listed(names)}.` : ''}`
}

// members: the queues that use a shared limit.
export const pauseQueue = async ({ name, running, waiting }, members = []) => ({
  dialog: {
    title: `Pause ${name}?`,
    message: `${await patternWarning(name) || `Running tasks: ${exact(running)}. Waiting tasks: ${exact(waiting)}.`}
      ${members.length ? `This holds every queue that uses the limit: ${listed(members)}.` : ''}
      Running tasks can finish. Waiting and new ones are not claimed until you resume it.`,
    submit: 'Pause',
  },
  commands: () => [line('raftq queues pause', [name])],
  async run({ write }) {
    await configure(write, name, { paused: true })
    return `${name} paused`
  },
})

// Like `raftq queues resume`: `false` would override a later pause of a prefix, so it is stored only to override one.
export async function resumeQueue(name) {
  const message = await patternWarning(name)
  return {
    dialog: message && { title: `Resume ${name}?`, message, submit: 'Resume' },
    commands: () => [line('raftq queues resume', [name])],
    async run({ write }) {
      const { settings } = await read('/v1/settings')
      const above = settingOf(name, 'paused', settings.filter(({ pattern }) => pattern !== name))
      await configure(write, name, { paused: above?.value ? false : undefined })
      return `${name} resumed`
    },
  }
}

// verb: pause or resume
export const changeGroup = (verb, queue, group) => ({
  commands: () => [line(`raftq queues ${verb}`, [queue], `--group ${shellQuote(group)}`)],
  async run({ write }) {
    await write(`/v1/groups/${verb}`, byUser({ queue, group }))
    return `Group ${group} ${verb}d in ${queue}`
  },
})

export const addTask = (queue, example, topic) => ({
  dialog: {
    title: 'Add task',
    message: `Inserts a task into ${queue}.${topic ? ` It is copied to all subscribers: ${namesOf(topic)}.` : ''}`,
    fields: [valueField(example), field('Delay', 'delay_ms', '', 'none; or 30s, 5m, 2h')],
    submit: 'Add',
  },
  commands: (form) => [line('raftq task put', [queue, valueTextIn(form)],
    textIn(form, 'delay_ms') && `--delay ${shellQuote(textIn(form, 'delay_ms'))}`)],
  async run({ form, write }) {
    const value = valueIn(form)
    const delay = textIn(form, 'delay_ms') ? durationIn(form, 'delay_ms') : undefined
    const { inserted: [task] } = await write('/v1/modify', byUser({ inserts: [{ queue, value, delay_ms: delay }] }))
    return `${task.id} added`
  },
})

export const ownSettings = (name, settings) => settings.find(({ pattern }) => pattern === name) ?? {}

// A setting in the CLI's syntax; '' if it is not set.
function settingText({ name }, own) {
  const value = own[name]
  if (value === undefined || !name.endsWith('_ms')) return String(value ?? '')
  return value ? `${value / 1000}s` : 'off'
}

function settingIn(form, { name, kind }) {
  const text = textIn(form, name)
  if (!text) return undefined
  if (kind === 'retention' && text === 'off') return 0
  if (name.endsWith('_ms')) return durationIn(form, name)
  if (kind === 'switch') return text === 'true'
  if (kind === 'names') return text.split(/[\s,]+/).filter(Boolean)
  if (kind !== 'count') return text
  if (!/^[1-9]\d*$/.test(text)) throw refusal('enter a whole number above 0, or leave it empty', name)
  return Number(text)
}

function settingField({ name, title, kind, choices, effect }, text) {
  const options = kind === 'switch' ? ['true', 'false'] : choices
  return options.length ? html`
    <label class="field">${title}<select name="${name}">${['', ...options].map((option) => html`
      <option ${text === option && html`selected`}>${option}</option>`)}
    </select></label>` : field(title, name, text, effect)
}

// It changes only the settings that the user has edited, and only if they still have the values that were shown.
export async function editSettings(queue, settings) {
  const own = ownSettings(queue, settings)
  // Pausing has its own button, and code sets batch_per_group.
  const shown = settingsFor(queue, own).filter(({ name, kind }) => kind !== 'switch' || name === 'shared')
  const editedIn = (form) => shown.filter((each) => textIn(form, each.name) !== settingText(each, own))
  const option = (form, { name, flag, kind }) =>
    `${flag} ${shellQuote(textIn(form, name) || ({ retention: 'inherit', switch: 'false' }[kind] ?? '0'))}`
  return {
    dialog: {
      title: `Settings for ${queue}`,
      message: own.shared
        ? 'These limits apply to the sum of all queues that use them.'
        : `${await patternWarning(queue)} Empty fields inherit from a matching prefix, or use the default.`,
      fields: shown.map((each) => settingField(each, settingText(each, own))),
      submit: 'Save',
    },
    commands: (form) => (editedIn(form).length
      ? [line('raftq queues set', [queue], editedIn(form).map((each) => option(form, each)).join(' '))]
      : []),
    async run({ form, write }) {
      const edited = editedIn(form)
      if (!edited.length) return 'No setting was edited'
      const fields = Object.fromEntries(edited.map((each) => [each.name, settingIn(form, each)]))
      const current = ownSettings(queue, (await read('/v1/settings')).settings)
      const changed = edited.find(({ name }) => String(current[name]) !== String(own[name]))
      if (changed) throw movedOn(`this setting (now ${settingText(changed, current) || 'empty'})`, changed.name)
      await configure(write, queue, fields)
      return `Settings for ${queue} saved`
    },
  }
}
