// Topics: their subscribers, their backlogs, and the messages that found no subscriber.
import { html } from '../lib/html.js'
import { count, exact } from '../lib/format.js'
import { queue } from '../lib/icons.js'
import { empty, pageHeader, table } from '../lib/components.js'
import { get } from '../lib/api.js'
import { historyPage, queuePage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 100
const NO_SUBSCRIBER = 'the topic has no subscriber' // the history has this text for such a message
const COLUMNS = [['Topic'], ['Subscribers'], ['Backlog', 'n'], ['Delayed', 'n wide'], ['No subscriber', 'n']]

// A token that may read only a subscriber gets no counts.
const number = (n) => (n === undefined ? '–' : count(n))

const subscriber = ({ queue: name, held_until: heldUntil, owed, error }) => html`
  <p><a href="${queuePage(name)}">${name}</a>${heldUntil > 0 && ' (held)'}</p>
  ${owed > 0 && html`<p class="note">Waiting for its copy: ${exact(owed)}${error && `, because: ${error}`}</p>`}`

const row = ({ name, subscribers, missing = [], backlog, delayed, unrouted, more_unrouted: hasMore }) => html`
  <tr>
    <td class="name">${backlog === undefined ? queue(name) : html`<a href="${queuePage(name)}">${queue(name)}</a>`}</td>
    <td class="fill">${subscribers.length ? subscribers.map(subscriber) : html`<span class="note">none</span>`}
      ${missing.map((expected) => html`<p class="note">Waiting for ${expected} to subscribe</p>`)}</td>
    <td class="n">${number(backlog)}</td>
    <td class="n wide">${number(delayed)}</td>
    <td class="n">${unrouted > 0
      ? html`<a href="${historyPage({ path: name, text: NO_SUBSCRIBER })}">${exact(unrouted)}${hasMore && '+'}</a>`
      : html`${number(unrouted)}${hasMore && '+'}`}</td>
  </tr>`

class Topics extends Page {
  isPolled = true // no event reports a new subscription
  intervalMs = 10_000 // each request searches the history

  load() { return get('/v1/topics', { limit: MAX_ROWS }) }

  view({ topics, more }) {
    return html`
      ${pageHeader({
        breadcrumb: html`<a href="queues.html">Queues</a>`,
        title: 'Topics',
        message: html`<b>${more && 'The first '}${exact(topics.length)} ${topics.length === 1 ? 'topic' : 'topics'}.</b>
          Each subscriber gets one job for each message. The history keeps the messages that found no subscriber.`,
      })}
      ${topics.length
        ? table('topics', COLUMNS, topics.map(row))
        : empty('No topics yet', 'Declare one with @app.topic, and subscribe a job with on=.')}
      <div class="foot commands"><rq-command line="raftq topics"></rq-command></div>`
  }
}

customElements.define('rq-topics', Topics)
