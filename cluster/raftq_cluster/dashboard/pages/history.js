// History: search the jobs that have ended. The filters are in the URL, so a search can be shared as a link.
import { html } from '../lib/html.js'
import { exact, formatTime, line, parseDuration, shellQuote, valuePreview, zone } from '../lib/format.js'
import { queue as queueName } from '../lib/icons.js'
import {
  empty, entered, foundText, groupField, pageHeader, pager, pathHint, searchForm, section, segmented, table,
} from '../lib/components.js'
import { read } from '../lib/api.js'
import { now, queues } from '../lib/cluster.js'
import { durationOf, gapNotices, headlineOf, recordsOrNone, searchHistory, stateMark } from '../lib/history.js'
import { chartsNote, historyCharts, HOUR, loadCharts } from '../lib/charts/history-charts.js'
import { historyPage, isHeaderFilter, recordPage, tracePage } from '../lib/navigation/routes.js'
import { listWorkflows, workflowTable } from '../lib/workflows/workflow-list.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 50
const MINUTE = 60_000
const COLUMNS = [[`Ended (${zone()})`], ['Job'], ['State'], ['Arguments', 'wide'], ['Duration', 'n wide']]
const DEFAULT_RETENTION = 7 * 24 * HOUR // of functions without a setting
const STATES = ['finished', 'failed', 'cancelled']
const PERIODS = ['Last 1h', 'Last 24h', 'Last 3d', 'Last 7d']
const FIELDS = ['text', 'path', 'group', 'key', 'state', 'since', 'until']

// A time in the URL is in UTC, so that a link means the same everywhere. One in a field is local. -> ms, or undefined
const timeOf = (text) => new Date(text).getTime() || undefined
const utc = (time) => timeOf(time) && new Date(time).toISOString()
const localTime = (text) =>
  timeOf(text) && utc(timeOf(text) - new Date(text).getTimezoneOffset() * MINUTE).slice(0, 16)
const inUtc = (filters) => ({ ...filters, since: utc(filters.since), until: utc(filters.until) })

const row = (record) => html`
  <tr>
    <td>${formatTime(record.ended, now())}</td>
    <td class="name"><a class="row-link" href="${recordPage(record)}">${queueName(record.queue)}</a>
      ${record.key && html`<p class="note">key <span class="id">${record.key}</span></p>`}
      ${record.group && html`<p class="note">group <span class="id">${record.group}</span></p>`}
      <p class="note under">${valuePreview(record).slice(0, 60)}</p></td>
    <td>${stateMark(record)}</td>
    <td class="wide fill clip"><code>${
      record.value !== undefined || record.value_b64 ? valuePreview(record) : ''}</code>
      ${record.error && html`<p class="note">${headlineOf(record.error)}</p>`}</td>
    <td class="n wide">${durationOf(record)}</td>
  </tr>`

const form = (filters, paths) => searchForm(html`
  <label class="field text">Text in arguments, results or errors
    <input type="text" name="text" value="${filters.text}" placeholder="ada@example.org"></label>
  <label class="field long">App or function
    <input type="text" name="path" value="${filters.path}" list="recorded" placeholder="all"></label>
  <datalist id="recorded">${paths.map((path) => html`<option value="${path}"></option>`)}</datalist>
  ${groupField(filters.group)}
  <label class="field long">Key<input type="text" name="key" value="${filters.key}"></label>
  <label class="field">State<select name="state"><option value="">all</option>${STATES.map((name) => html`
    <option ${name === filters.state && html`selected`}>${name}</option>`)}</select></label>
  <label class="field">Since<input type="datetime-local" name="since" value="${localTime(filters.since)}"></label>
  <label class="field">Until<input type="datetime-local" name="until" value="${localTime(filters.until)}"></label>`)

const functionNames = async () => [
  ...(await queues()).map(({ name }) => name), ...(await recordsOrNone({}, MAX_ROWS)).map(({ queue }) => queue),
]

const FLAGS = {
  text: '--text', group: '--group', key: '--task-key', state: '--state', since: '--since', until: '--until',
  cursor: '--cursor',
}

// The search is useful without them: their list needs a leader, and not every text can be a key.
async function liveWorkflows({ key, text, path, group }) {
  if (!key && !text) return []
  const list = (query) => listWorkflows({ ...query, path, group }, MAX_ROWS)
  const byPrefix = () => list({ key_prefix: key || text })
  const found = key ? list({ exact_key: key }).catch(byPrefix) : byPrefix() // a shard of 0.2.0 refuses exact_key
  const { workflows } = await found.catch(() => ({ workflows: [] }))
  return workflows.filter((workflow) => !workflow.ended && (!key || workflow.key === key))
}

function commandOf({ path, ...others }) {
  const filters = inUtc(others)
  return line('raftq history', path ? [path] : [], Object.entries(FLAGS).filter(([name]) => filters[name])
    .map(([name, flag]) => `${flag} ${shellQuote(filters[name])}`).join(' '))
}

class History extends Page {
  heading = 'Job history'
  filters = Object.fromEntries(FIELDS.filter((name) => this.params.get(name))
    .map((name) => [name, this.params.get(name)]))
  isSnapshot = !!this.filters.text // a text search can examine millions of records
  cursor = this.params.get('cursor') ?? undefined

  connectedCallback() {
    super.connectedCallback()
    this.addEventListener('submit', ({ target }) => { location.href = historyPage(inUtc(entered(target))) })
  }

  selectPeriod({ value }) {
    const since = utc(Math.floor(now() / MINUTE) * MINUTE - parseDuration(value.replace('Last ', '')))
    location.href = historyPage({ ...entered(this.querySelector('form')), since, until: '', period: value })
  }

  searchForm() { return form(this.filters, this.data?.paths ?? []) }

  async load() {
    const [since, until] = [timeOf(this.filters.since), timeOf(this.filters.until)]
    const recorded = (await read('/v1/settings')).settings.filter(({ history_ms: ms }) => ms)
    const retention = Math.max(DEFAULT_RETENTION, ...recorded.map(({ history_ms: ms }) => ms))
    const oldest = Math.floor((now() - retention) / HOUR) * HOUR
    // The charts cover all jobs of the function, so they would mislead beside a search for a few.
    const hasCharts = !this.filters.text && !this.filters.key && !this.group
    const [page, charts, live] = await Promise.all([
      searchHistory({ ...this.filters, since, until, cursor: this.cursor }, MAX_ROWS),
      hasCharts && loadCharts(this.filters.path, since ?? oldest, until),
      liveWorkflows(this.filters),
    ])
    const configured = recorded.map(({ pattern }) => pattern.replace(/\/\*$/, ''))
      .filter((path) => path && !path.endsWith('*'))
    const paths = new Set([...configured, ...page.records.map((record) => record.queue)])
    const known = this.filters.path && !page.records.length ? [...paths, ...await functionNames()] : []
    return { ...page, charts, paths: [...paths], known, live }
  }

  view({ records, next, gaps, charts, live }) {
    const { since, until, state, text = '' } = this.filters
    const isFiltered = Object.keys(this.filters).length > 0
    const found = foundText(records.length, 'job', next)
    return html`
      ${pageHeader({
        title: this.heading,
        message: html`${isFiltered
          && html`<b>${found}${live.length > 0 && `, and ${exact(live.length)} in progress`}.</b>`}
          Jobs that have ended, newest first. Others are under <a href="queues.html">Queues</a> and
          <a href="workflows.html">Workflows</a>.
          ${isHeaderFilter(text)
            && html`<a href="${tracePage({ header: text })}">Find jobs with the header ${text}</a>.`}`,
        actions: segmented('selectPeriod', 'Period', PERIODS, this.params.get('period')),
      })}
      ${this.searchForm()}
      <div>${gapNotices(gaps)}${charts
        ? historyCharts(charts, !!(since || until || state))
        : chartsNote('No charts: they cannot be restricted to a text, a key or a group.')}
        ${live.length > 0 && section(
          `Workflows in progress ${this.filters.key ? 'with this key' : 'whose key starts with this text'}`, '',
          workflowTable(live))}</div>
      ${records.length ? table('records', COLUMNS, records.map(row)) : !live.length && this.nothing(isFiltered, next)}
      ${pager(next)}
      <div class="foot commands">
        <rq-command line="${commandOf({ ...this.filters, cursor: this.cursor })}"></rq-command>
      </div>`
  }

  nothing(isFiltered, next) {
    if (next) return empty('No match among the newest jobs', 'Older jobs have not been searched yet.')
    return isFiltered
      ? empty('No job matches', 'Try a longer period, or fewer filters.',
        pathHint(this.filters.path, this.data.known, (path) => historyPage({ ...this.filters, path })))
      : empty('No jobs recorded yet', 'Workers turn the history on for their jobs. For other queues, set a retention.',
        html`<rq-command line="raftq queues set QUEUE --history 7d"></rq-command>`)
  }
}

customElements.define('rq-history', History)
