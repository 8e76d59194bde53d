// Trace: the live and ended jobs that have one header, such as order=123.
import { html } from '../lib/html.js'
import { exact, formatTime, line, zone } from '../lib/format.js'
import { queue as queueName, state } from '../lib/icons.js'
import { empty, entered, pageHeader, searchForm, table } from '../lib/components.js'
import { get, refusal } from '../lib/api.js'
import { now } from '../lib/cluster.js'
import { gapNotices } from '../lib/history.js'
import { taskPage, tracePage } from '../lib/navigation/routes.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 200
const SEARCH_MS = 5000
const COLUMNS = [[`Created (${zone()})`], ['Job'], ['State'], ['Arguments', 'wide']]

// A task's page leads on to its record in the history if it has ended.
const row = (job) => html`
  <tr>
    <td>${formatTime(job.created, now())}</td>
    <td class="name"><a class="row-link" href="${taskPage(job.id)}">${queueName(job.queue)}</a>
      <p class="note"><span class="id">${job.id}</span>${job.key && html`, key <span class="id">${job.key}</span>`}</p>
      <p class="note under">${job.error || job.arguments}</p></td>
    <td>${state(job.state)}</td>
    <td class="wide fill clip"><code>${job.arguments}</code>${job.error && html`<p class="note">${job.error}</p>`}</td>
  </tr>`

class Trace extends Page {
  heading = 'Jobs by header'
  header = this.params.get('header') ?? ''
  isSnapshot = !!this.header // the search can examine millions of records

  connectedCallback() {
    super.connectedCallback()
    this.addEventListener('submit', ({ target }) => {
      const { header } = entered(target)
      if (header === this.header) this.reload()
      else location.href = tracePage({ header })
    })
  }

  searchForm() {
    return searchForm(html`<label class="field text">Header, as NAME=VALUE
      <input type="text" name="header" value="${this.header}" placeholder="order=123"></label>`)
  }

  async load() {
    if (!this.header) return { jobs: [], gaps: [] }
    if (this.header.indexOf('=') < 1) throw refusal('enter the name of a header and its value, such as order=123')
    return get('/v1/trace', { header: this.header, limit: MAX_ROWS, wait_ms: SEARCH_MS })
  }

  view({ jobs, gaps, more }) {
    const found = html`<b>${exact(jobs.length)} ${jobs.length === 1 ? 'job' : 'jobs'} found${
      more && ', but the search was cut short: there may be more'}.</b>`
    return html`
      ${pageHeader({
        title: this.heading,
        message: html`${this.header && found} Live and ended jobs with exactly this header, oldest first.`,
      })}
      ${this.searchForm()}
      <div>${gapNotices(gaps)}</div>
      ${jobs.length > 0
        ? table('records traced', COLUMNS, jobs.map(row))
        : this.header && !more && empty('No job has this header', 'Its name and value must match exactly.')}
      <div class="foot commands">
        <rq-command line="${line('raftq trace', [this.header || 'NAME=VALUE'])}"></rq-command>
      </div>`
  }
}

customElements.define('rq-trace', Trace)
