// Workflows: the live and the ended ones in one list. The filters are in the URL, so a list can be shared as a link.
import { html } from '../lib/html.js'
import { exact, line, shellQuote } from '../lib/format.js'
import { empty, entered, foundText, groupField, pageHeader, pager, pathHint, searchForm } from '../lib/components.js'
import { queues } from '../lib/cluster.js'
import { gapNotices } from '../lib/history.js'
import { workflowsPage } from '../lib/navigation/routes.js'
import { sendSignal, signalButtons } from '../lib/workflows/signals.js'
import { listWorkflows, workflowTable } from '../lib/workflows/workflow-list.js'
import { Page } from '../lib/page.js'

const MAX_ROWS = 50
const LIVE = ['running', 'suspended', 'retrying', 'waiting', 'scheduled', 'blocked']
const STATES = [...LIVE, 'failed', 'finished', 'cancelled']
const FIELDS = ['key_prefix', 'workflow', 'group', 'signal', 'state', 'children']
const FLAGS = { key_prefix: '--key-prefix', group: '--group', signal: '--signal', state: '--state', cursor: '--cursor' }

// A search by function, key or signal looks for particular workflows, which may be children.
const hasChildren = (filters) => ['children', 'workflow', 'key_prefix', 'signal'].some((name) => filters[name])

const form = (filters, functions) => searchForm(html`
  <label class="field text">Key starts with<input type="text" name="key_prefix" value="${filters.key_prefix}"></label>
  <label class="field">Function or app
    <input type="text" name="workflow" value="${filters.workflow}" list="functions" placeholder="all"></label>
  <datalist id="functions">${functions.slice(0, MAX_ROWS)
    .map(({ name }) => html`<option value="${name}"></option>`)}</datalist>
  ${groupField(filters.group)}
  <label class="field">Awaited signal<input type="text" name="signal"
    value="${filters.signal}" placeholder="* for any"></label>
  <label class="field">State<select name="state"><option value="">all</option>${STATES.map((name) => html`
    <option ${name === filters.state && html`selected`}>${name}</option>`)}</select></label>
  <label class="field">Children<select name="children" ${hasChildren({ ...filters, children: '' }) && html`disabled`}>
    <option value="">hidden</option><option value="1"
      ${hasChildren(filters) && html`selected`}>shown</option></select></label>`)

const commandOf = (filters) => line('raftq workflows', filters.workflow ? [filters.workflow] : [],
  Object.entries(FLAGS).filter(([name]) => filters[name]).map(([name, flag]) => `${flag} ${shellQuote(filters[name])}`)
    .concat(filters.children ? ['--children'] : []).join(' '))

const counted = (n) => `${n ? exact(n) : 'No'} ${n === 1 ? 'workflow' : 'workflows'}`

class Workflows extends Page {
  heading = 'Workflows'
  needsQueues = true
  filters = Object.fromEntries(FIELDS.filter((name) => this.params.get(name))
    .map((name) => [name, this.params.get(name)]))
  cursor = this.params.get('cursor') ?? undefined
  actions = {
    signal: (value) => {
      const [id, name] = JSON.parse(value)
      return sendSignal(this.data.workflows.find((workflow) => workflow.id === id), name)
    },
  }

  connectedCallback() {
    super.connectedCallback()
    const search = () => { location.href = workflowsPage(entered(this.querySelector('form'))) }
    this.addEventListener('submit', search)
    this.addEventListener('change', ({ target }) => target.matches('select') && search())
  }

  async load() {
    const { workflow: path, ...filters } = this.filters
    const query = { ...filters, path, children: undefined, top_level: !hasChildren(this.filters), cursor: this.cursor }
    const [page, all] = await Promise.all([listWorkflows(query, MAX_ROWS), queues()])
    return { ...page, functions: all.filter(({ kind }) => kind === 'workflow'), known: all.map(({ name }) => name) }
  }

  searchForm() { return form(this.filters, this.data?.functions ?? []) }

  view({ workflows, next, gaps, functions }) {
    const isFiltered = Object.keys(this.filters).length > 0
    // The totals cover only the functions that a worker has declared.
    const hasTotals = !isFiltered && workflows.every(({ workflow, state }) =>
      !LIVE.includes(state) || functions.some(({ name }) => name === workflow))
    const total = (state) => functions.reduce((sum, counts) => sum + (counts[state] ?? 0), 0)
    const live = LIVE.reduce((sum, state) => sum + total(state), 0)
    const counts = [...LIVE, 'failed'].filter(total)
      .map((state, n) => html`${n > 0 && ', '}<a href="${workflowsPage({ state, children: 1 })}"><b>${
      exact(total(state))}</b> ${state}</a>`)
    return html`
      ${pageHeader({
        title: this.heading,
        message: html`<b>${hasTotals
          ? `${counted(live)} in progress`
          : foundText(workflows.length, 'workflow', next)}.</b>
          ${hasTotals && counts.length > 0 && html`${counts}, including children. `}Live and ended ${
          !hasChildren(this.filters) && 'top-level '}workflows, newest first${
          this.filters.key_prefix && ', after those with exactly this key'}.`,
        actions: !this.filters.signal
          && html`<a class="button" href="${workflowsPage({ ...this.filters, signal: '*' })}">Waiting for a signal</a>`,
      })}
      ${this.searchForm()}
      <div>${gapNotices(gaps)}</div>
      ${workflows.length ? workflowTable(workflows, signalButtons) : this.nothing(isFiltered, next)}
      ${pager(next)}
      <div class="foot commands">
        <rq-command line="${commandOf({ ...this.filters, cursor: this.cursor })}"></rq-command>
      </div>`
  }

  nothing(isFiltered, next) {
    if (next) return empty('No match among the newest workflows', 'Older ones have not been searched yet.')
    return isFiltered
      ? empty('No workflow matches', 'Try fewer filters.',
        pathHint(this.filters.workflow, this.data.known, (workflow) => workflowsPage({ ...this.filters, workflow })))
      : empty('No workflows yet', 'A function with @app.workflow appears here when it is enqueued.')
  }
}

customElements.define('rq-workflows', Workflows)
