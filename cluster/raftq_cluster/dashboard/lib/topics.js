// A topic's subscribers and their health, as the node reports them (GET /v1/topics).
import { html } from './html.js'
import { exact, formatTime } from './format.js'
import { state } from './icons.js'
import { section } from './components.js'
import { ApiError, get } from './api.js'
import { now } from './cluster.js'
import { queuePage } from './navigation/routes.js'

// The most urgent first.
const MARKS = {
  failing: 'failed', blocked: 'blocked', late: 'warning', held: 'paused', paused: 'paused', unknown: 'ended',
  healthy: 'healthy',
}

export const isTopic = (name) => /\/raftq-topics\/[^/]*$/.test(name)

export async function topicOf(name) {
  const { topics } = await get('/v1/topics', { path: name })
  return topics.find((topic) => topic.name === name) ?? { name, subscribers: [] }
}

export const namesOf = ({ subscribers }) =>
  (subscribers ? subscribers.map(({ queue }) => queue).join(', ') || 'there is none' : 'they cannot be listed now')

// False if the token may not read the subscriber.
export const countsOf = ({ waiting, retrying, failed }) =>
  waiting !== undefined && `${exact(waiting)} waiting, ${exact(retrying)} retrying, ${exact(failed)} dead-lettered`

// Such as "1 subscriber is failing, 2 are healthy."
export function healthSummary(topics) {
  const all = topics.flatMap(({ subscribers }) => subscribers)
  const parts = Object.keys(MARKS)
    .map((word) => [word, new Set(all.filter(({ health }) => health === word).map(({ queue }) => queue)).size])
    .filter(([, n]) => n)
    .map(([word, n], at) =>
      `${exact(n)}${at ? '' : ` subscriber${n === 1 ? '' : 's'}`} ${n === 1 ? 'is' : 'are'} ${word}`)
  return parts.length > 0 && html`<b>${parts.join(', ')}.</b>`
}

function item(subscriber) {
  const { queue, health, held_until: heldUntil, owed, error, retrying, failed } = subscriber
  return html`<li>
    <p><a href="${queuePage(queue, failed ? 'failed' : retrying && 'retrying')}">${queue}</a>
      ${state(MARKS[health] ?? 'warning', health)}</p>
    <p class="note">${countsOf(subscriber) || 'Your token may not read its jobs.'}</p>
    ${heldUntil > 0 && html`<p class="note">The current code does not subscribe it. Its messages wait for a rollback
      until ${formatTime(heldUntil, now())}.</p>`}
    ${owed > 0 && html`<p class="note">Messages that wait for their copy: ${exact(owed)}</p>`}
    ${error && !heldUntil && html`<p class="note">It can take no copy: ${error}</p>`}</li>`
}

export const subscriberList = ({ subscribers, missing = [] }) => html`
  <ul class="subscribers">${subscribers.map(item)}
    ${missing.map((queue) => html`<li class="note">Waiting for ${queue} to subscribe</li>`)}
    ${!subscribers.length && html`<li class="note">No subscriber</li>`}</ul>`

// For the page of a queue, which is useful without the answer: that needs a leader.
export const topicIfAny = (name) => isTopic(name) && topicOf(name).catch((error) => {
  if (!(error instanceof ApiError)) throw error
  return { name }
})

export const topicSummary = (topic) => (topic.subscribers
  ? html`${healthSummary([topic]) || 'It has no subscriber.'} Messages not copied yet: ${exact(topic.backlog ?? 0)}.`
  : 'Its subscribers cannot be listed at present.')

export const topicSection = (topic) => topic.subscribers && section('Subscribers', '', subscriberList(topic))
