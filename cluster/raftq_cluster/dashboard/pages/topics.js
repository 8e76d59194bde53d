// Topics: their subscribers' health, their backlogs, and the messages that found no subscriber.
import { html } from '../lib/html.js'
import { count, exact } from '../lib/format.js'
import { queue } from '../lib/icons.js'
import { empty, pageHeader, table } from '../lib/components.js'
import { get } from '../lib/api.js'
import { historyPage, queuePage } from '../lib/navigation/routes.js'
import { healthSummary, subscriberList } from '../lib/topics.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 100
const NO_SUBSCRIBER = 'the topic has no subscriber' // the history has this text for such a message
const COLUMNS = [['Topic'], ['Subscribers'], ['Not copied yet', 'n'], ['Delayed', 'n wide'], ['No subscriber', 'n']]

// A token that may read only a subscriber gets no counts.
const number = (n) => (n === undefined ? '–' : count(n))

// A phone shows no column titles.
const figure = (title, value) => html`<td class="n"><span class="under note">${title}</span>${value}</td>`

function row(topic) {
  const { name, backlog, delayed, unrouted, more_unrouted: hasMore } = topic
  return html`<tr>
    <td class="name">${backlog === undefined ? queue(name) : html`<a href="${queuePage(name)}">${queue(name)}</a>`}</td>
    <td class="fill">${subscriberList(topic)}</td>
    ${figure('Not copied yet', number(backlog))}
    <td class="n wide">${number(delayed)}</td>
    ${figure('No subscriber', unrouted > 0
      ? html`<a href="${historyPage({ path: name, text: NO_SUBSCRIBER })}">${exact(unrouted)}${hasMore && '+'}</a>`
      : html`${number(unrouted)}${hasMore && '+'}`)}
  </tr>`
}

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
          ${healthSummary(topics)} Each subscriber gets one job for each message. The history keeps the messages that
          found no subscriber.`,
      })}
      ${topics.length
        ? table('topics cards', COLUMNS, topics.map(row))
        : empty('No topics yet', 'Declare one with @app.topic, and subscribe a job with on=.')}
      <div class="foot commands"><rq-command line="raftq topics"></rq-command></div>`
  }
}

customElements.define('rq-topics', Topics)
