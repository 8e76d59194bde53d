// One schedule: its definition, next times and runs.
import { html } from '../lib/html.js'
import { exactDuration, formatTime, zone } from '../lib/format.js'
import { state } from '../lib/icons.js'
import { details, notice, pageHeader, section, table } from '../lib/components.js'
import { get } from '../lib/api.js'
import { now } from '../lib/cluster.js'
import { durationOf, headlineOf, recordsOrNone } from '../lib/history.js'
import {
  actionButton, commandOf, isCron, nameOf, nextRun, scheduleAction, timesOf, withHolds,
} from '../lib/schedules.js'
import { queuePage, recordPage, schedulesPage, taskPage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'

const MAX_RECORDS = 20
const COLUMNS = [[`Due (${zone()})`], ['State'], ['Error', 'wide'], ['Duration', 'n']]

const time = (at) => at && formatTime(at, now())
const duration = (ms) => ms && exactDuration(ms)

// A run is a task until it has ended, and then a record.
const runRow = (run) => html`
  <tr>
    <td><a class="row-link" href="${run.ended ? recordPage(run) : taskPage(run.id)}">${time(run.scheduled_at)}</a></td>
    <td>${state(run.state, run.state)}</td>
    <td class="wide fill clip">${headlineOf(run.err ?? run.error ?? run.reason ?? '')}</td>
    <td class="n">${durationOf(run)}</td>
  </tr>`

const definition = (each) => details({
  Function: html`<a href="${queuePage(each.queue)}">${each.queue}</a>`,
  Key: each.key || 'none: it is declared in code',
  Group: each.group && html`<a href="${schedulesPage({ group: each.group })}">${each.group}</a>`,
  Jitter: duration(each.jitter_ms), Start: time(each.start), End: time(each.end),
  Overlap: each.overlap ? 'allowed' : 'not allowed',
  Priority: each.priority, Expires: duration(each.expires_ms),
  Keep: duration(each.keep_ms), History: !each.history && 'off',
  'Set by': each.set_by, Created: time(each.created),
})

class Schedule extends Page {
  address = { queue: this.params.get('queue') ?? '', key: this.params.get('key') ?? '' }
  actions = Object.fromEntries(['trigger', 'pause', 'resume', 'delete']
    .map((verb) => [verb, () => scheduleAction(verb, this.data.schedule)]))

  async load() {
    const { queue, key } = this.address
    const [schedule] = await withHolds([await get('/v1/schedule', this.address, { isExact: true })])
    return { schedule, records: await recordsOrNone({ queue, schedule: key }, MAX_RECORDS) }
  }

  view({ schedule: each, records }) {
    const runs = [...each.runs.toReversed(), ...records]
    return html`
      ${pageHeader({
        breadcrumb: html`<a href="schedules.html">Schedules</a><span>/</span><a
          href="${schedulesPage({ path: each.queue })}">${each.queue}</a>`,
        title: nameOf(each),
        message: html`Runs ${isCron(each) && 'at '}${timesOf(each)}${
          isCron(each) && ` in ${each.timezone}`}. Next run: ${nextRun(each)}`,
        actions: [
          actionButton('trigger', each), actionButton(each.paused ? 'resume' : 'pause', each),
          actionButton('delete', each, 'danger'),
        ],
      })}
      <div class="notices gaps">${each.error && notice('warning', 'The due run is not enqueued yet', each.error)}</div>
      <div class="two job">
        <div>
          ${section('Arguments', '',
            html`<pre class="call" tabindex="0">${JSON.stringify(each.arguments, null, 4)}</pre>`)}
          ${section('Runs', records.length === MAX_RECORDS && 'the latest',
            runs.length
              ? table('records', COLUMNS, runs.map(runRow))
              : html`<p class="note">No run is unfinished or in the history.</p>`)}
        </div>
        <aside class="section" aria-label="Details">
          ${definition(each)}
          ${each.next_times.length > 0 && html`<h3>Next times</h3>
            <ol class="next-times">${each.next_times.map((at) => html`
              <li>${formatTime(at, now(), true, '')}</li>`)}</ol>`}
          <h3>CLI equivalent</h3>
          <rq-command line="${commandOf('get', each.queue, each.key)}"></rq-command>
        </aside>
      </div>`
  }
}

customElements.define('rq-schedule', Schedule)
