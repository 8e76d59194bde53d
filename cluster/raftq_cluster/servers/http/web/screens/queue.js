// Queue: does it keep up, what is in it, by which rules, and how to hold it.
import { html } from '../parts/html.js'
import { ago, count, duration, errorOf, exact, line, span, tasks, took, valueLine, waiting, word } from '../parts/format.js'
import { state } from '../parts/marks.js'
import { because, empty, filter, head, press, table } from '../parts/page.js'
import { ask, checkValue, field, valueField, valueOf } from '../parts/ask.js'
import { runAgain } from '../parts/bulk.js'
import { told } from '../parts/progress.js'
import '../parts/chart.js'
import { configure, get, modify, parse, read, SHORT } from '../parts/api.js'
import { SETTINGS } from '../parts/queue-settings.js'
import { series as seriesOf } from '../parts/series.js'
import { now, queueOf } from '../parts/cluster.js'
import { toRunAgain } from '../parts/errors.js'
import { changesOf } from '../parts/events.js'
import { deadLetterQueue, homeOf, keptQueue, ruleOf } from '../parts/places.js'
import { eventsPage, queuePage, taskPage } from '../parts/screens.js'
import { questionOf } from '../parts/steps.js'
import { Screen } from '../parts/screen.js'

const ROWS = 50
const SEARCHED = 500 // tasks of one request, with their values

const first = (text) => {
  const { type, says } = errorOf(text)
  return html`${type && html`<b>${type}</b>`} ${says}`
}

const due = ({ at, after }) => (after?.length ? 'when others end' : span(at - now()))

// What is asked for, and the columns beside id and value, of the tasks in each state.
const STATES = {
  waiting: { of: (queue) => ({ queue, state: 'ready' }), heads: ['Waits for'], cells: (task) => [span(now() - task.at)] },
  running: {
    of: (queue) => ({ queue, state: 'claimed' }),
    heads: ['Worker', 'Running for'],
    cells: (task) => [task.claimant, task.claimed_at ? span(now() - task.claimed_at) : '–'],
  },
  scheduled: { of: (queue) => ({ queue, state: 'delayed' }), heads: ['Due in'], cells: (task) => [due(task)] },
  failed: { of: (queue) => ({ queue: deadLetterQueue(queue) }), heads: ['Failed'], cells: (task) => [ago(task.modified, now())] },
  finished: { of: (queue) => ({ queue: keptQueue(queue) }), heads: ['Finished'], cells: (task) => [ago(task.modified, now())] },
}

const has = (part) => (task) =>
  [task.id, task.err, valueLine(task), JSON.stringify(task.value)].join('\n').toLowerCase().includes(part)

// The first tasks, or with a part of a text the first that have it.
async function listOf(of, part) {
  if (!part) return (await read('/v1/tasks', { ...of, ...SHORT, limit: ROWS }, { isExact: true })).tasks
  const found = []
  for (let cursor = '0'; cursor && found.length < ROWS;) {
    const page = await read('/v1/tasks', { ...of, ...SHORT, limit: SEARCHED, cursor }, { isExact: true })
    found.push(...page.tasks.filter(has(part)))
    cursor = page.next
  }
  return found.slice(0, ROWS)
}

// Why its first task waits: one that is ready, if there is any.
async function reasonIn(queue) {
  const { tasks: [first] } = await read('/v1/tasks', { queue, limit: 1, omit_values: true })
  try {
    return first && await read(`/v1/tasks/${encodeURIComponent(first.id)}/reason`)
  } catch (problem) {
    if (problem.code !== 'task_not_found') throw problem // it has just ended
    return null
  }
}

const row = (cells, isFailed) => (task) => html`
  <tr>
    <td><a class="cover id" href="${taskPage(task.id)}">${task.id}</a>
      <p class="under note clip">${isFailed ? first(task.err) : html`<code>${valueLine(task)}</code>`}</p></td>
    <td class="wide clip fill">${isFailed ? first(task.err) : html`<code>${valueLine(task)}</code>${
      task.err && html`<p class="note">has failed: ${first(task.err)}</p>`}`}</td>
    ${cells(task).map((cell, n, all) => html`<td class="${n === all.length - 1 ? 'n' : 'wide'}">${cell}</td>`)}
  </tr>`

const SHOWN = { duration: span, count: exact, switch: (is) => (is ? 'yes' : 'no') }

const PARTS = [['p50', 'Half'], ['p95', '95 %'], ['p99', '99 %']]
const howLong = ({ waited_ms: waited, ran_ms: ran }) => html`
  <section class="took" aria-label="How long">
    <header><h2>How long</h2><span class="note">in the last hour</span></header>
    ${table('plain', [['Tasks', 'unseen'], ...PARTS.map(([, title]) => [title, 'n'])],
      [['wait at most', waited], ['run at most', ran]].map(([what, times]) => times && html`
        <tr><td class="none">${what}</td>${PARTS.map(([part]) => html`<td class="n">${took(times[part])}</td>`)}</tr>`))}
  </section>`

const DONE = { configured: 'changed', paused: 'paused', resumed: 'resumed' }
const changed = ({ kind, queue, by, at }, name) => html`
  ${queue === name ? 'Last' : `${queue} was last`} ${DONE[kind]} ${by && html`by <b>${by}</b>,`} ${ago(at, now())}`

// What `raftq queues` is told to save the rules.
function setting(name, form) {
  const given = SETTINGS.filter((each) => form.get(each.name)).map((each) => `${each.flag} ${word(form.get(each.name))}`)
  return line('set', [name], given.join(' ') || '--clear')
}

const READ = { duration, count: Number }
const valueOfRule = (form, { name: rule, kind }) => (READ[kind] ?? String)(form.get(rule) || '0')

class Queue extends Screen {
  part = ''
  name = homeOf(this.given.get('name') ?? '')
  failures = { queue: deadLetterQueue(this.name), origin: this.name }

  typed(part) {
    this.part = part
    this.refresh()
  }

  async look() {
    const { name } = this
    const { here, settings } = await queueOf(name)
    const states = Object.keys(STATES)
    const named = states.find((each) => each === this.given.get('state'))
    this.tab ??= named ?? states.find((each) => here[each]) ?? 'waiting' // and it stays open
    const { tab, part } = this
    const [list, series, durations, changes, reason] = await Promise.all([
      listOf(STATES[tab].of(name), part),
      seriesOf(name),
      get('/v1/durations', { exact: name }),
      changesOf(name),
      reasonIn(name),
    ])
    return { here, tab, part, list, reason, settings, series, durations: durations.queues[0], change: changes.at(-1) }
  }

  view({ here, tab, part, list, reason, settings, series, durations, change }) {
    const { name } = this
    const { of, heads, cells } = STATES[tab]
    const needs = `admin:${name}`
    return html`
      ${head({
        trail: html`<a href="queues.html">Queues</a>`,
        title: name,
        says: sentence(here, series, reason),
        presses: [
          tab === 'failed' && here.failed > 0 &&
            press('again', `Run ${exact(here.failed)} again`, { key: 'r', kind: 'chief', needs: toRunAgain(this.failures) }),
          here.paused ? press('resume', 'Resume', { key: 'p', needs }) : press('pause', 'Pause', { key: 'p', needs }),
          press('add', 'Add a task', { needs: `insert:${name}` }),
          press('rules', 'Rules', { needs }),
          html`<a class="button" href="${eventsPage(name)}">Events</a>`,
        ],
      })}
      <rq-chart></rq-chart>
      <div class="two">
        <section class="section" aria-label="Tasks">
          <nav class="choice states" aria-label="State">${Object.keys(STATES).map((each) => html`
            <a href="${queuePage(name, each)}" ${each === tab && html`aria-current="true"`}>
              ${state(each)} <b>${count(here[each])}</b></a>`)}
          </nav>
          ${(here[tab] > ROWS || part) && filter('Filter tasks', 'Part of an id, a value or an error')}
          ${list.length === 0 ? empty(`None is ${tab}${part && ` and has “${part}”`}`, 'Choose another state above.') : html`
            ${table('tasks', [['Task'], [tab === 'failed' ? 'Error' : 'Value', 'wide'],
              ...heads.map((title, n) => [title, n === heads.length - 1 ? 'n' : 'wide'])], list.map(row(cells, tab === 'failed')))}
            <p class="note foot">${exact(list.length)} of ${tasks(Math.max(here[tab], list.length))}${
              part && list.length === ROWS && ', and others may have this text'}.
              ${tab === 'failed' && html`<a href="failed.html">See them by error</a>`}</p>`}
        </section>
        <aside class="section" aria-label="Times and rules">
          ${durations && howLong(durations)}
          <h2>Rules</h2>
          <dl class="facts">${SETTINGS.map(({ name: rule, title, kind, effect }) => {
            const found = ruleOf(name, rule, settings)
            return (found || rule === 'order') && html`
              <dt title="${effect}">${title}</dt><dd>${(SHOWN[kind] ?? String)(found?.value ?? (here.order || 'random'))}
              ${found && found.from !== name && html`<small>from ${found.from}</small>`}</dd>`
          })}</dl>
          ${change && html`<p class="note foot">${changed(change, name)}</p>`}
          <h3>The same in a terminal</h3>
          <rq-command line="${line('raftq tasks', [of(name).queue])}"></rq-command>
        </aside>
      </div>`
  }

  drawn() { this.querySelector('rq-chart').series = this.seen.series }

  // A field that is undefined is removed; those that are not named stay as they are.
  async settle(fields, verb, says) {
    const change = { pattern: this.name, ...fields, only: Object.keys(fields) }
    await told(() => configure(change), says, `raftq queues ${verb}`)
    await this.refresh()
  }

  async again() {
    await runAgain([{ queue: this.failures.queue }])
    await this.refresh()
  }

  async pause() {
    const { name, seen: { here } } = this
    const form = await ask({
      title: `Pause ${name}?`,
      says: `The ${exact(here.running)} running tasks can be finished, ${exact(here.waiting)} go on waiting, new ones
        are taken in. It stays paused until somebody resumes it.`,
      commands: () => [line('raftq queues pause', [name])],
      press: 'Pause',
    })
    if (form) await this.settle({ paused: true }, line('pause', [name]), `${name} is paused`)
  }

  // As `raftq queues resume`: `false` would outlast the next pause of a prefix, so it is stored only against one.
  async resume() {
    const { name } = this
    const { settings } = await read('/v1/settings')
    const above = ruleOf(name, 'paused', settings.filter(({ pattern }) => pattern !== name))
    await this.settle({ paused: above?.value ? false : undefined }, line('resume', [name]), `${name} goes on`)
  }

  async add() {
    const { name, seen: { list: [example] } } = this
    const put = (given) => line('raftq put', [name, valueOf(given)],
      given.get('delay') && `--delay ${word(given.get('delay'))}`)
    const form = await ask({
      title: 'Add a task',
      says: `To ${name}, as a program would.`,
      fields: [valueField(example?.value ?? {}), field('Due in', 'delay', '', 'now; or 30s, 5m, 2h')],
      check: (filled) => checkValue(filled)
        || (Number.isNaN(duration(filled.get('delay') || '0')) && 'Due in: write 30s or 1h30m.'),
      commands: (filled) => [put(filled)],
      press: 'Add',
    })
    if (!form) return
    const value = parse(form.get('value'))
    const delay = duration(form.get('delay') || '0')
    const insert = { queue: name, value, ...(delay && { delay_ms: delay }) }
    await told(() => modify({ inserts: [insert] }), ({ inserted: [task] }) => `${task.id} is added`, put(form))
    await this.refresh()
  }

  async rules() {
    const { name, seen: { settings } } = this
    const own = settings.find(({ pattern }) => pattern === name) ?? {}
    const shown = SETTINGS.filter(({ kind }) => kind !== 'switch') // which has a button of its own
    const text = (value, kind) => (kind === 'duration' && value ? `${value / 1000}s` : value ?? '')
    const form = await ask({
      title: `Rules of ${name}`,
      says: 'An empty field leaves it to the settings of a prefix, or to the default.',
      fields: shown.map(({ name: rule, title, kind, choices, effect }) => (choices.length ? html`
        <label class="field">${title}<select name="${rule}">${['', ...choices].map((choice) => html`
          <option ${(own[rule] ?? '') === choice && html`selected`}>${choice}</option>`)}
        </select></label>` : field(title, rule, text(own[rule], kind), effect))),
      check: (filled) => shown.filter((each) => Number.isNaN(valueOfRule(filled, each)))
        .map(({ title, kind }) => `${title}: write ${kind === 'duration' ? '30s or 1h30m' : 'a number'}.`)[0],
      commands: (filled) => [`raftq queues ${setting(name, filled)}`],
      press: 'Save',
    })
    if (!form) return
    const fields = Object.fromEntries(shown.map((each) =>
      [each.name, form.get(each.name) ? valueOfRule(form, each) : undefined]))
    await this.settle(fields, setting(name, form), `The rules of ${name} are saved`)
  }
}

function sentence(here, series, reason) {
  if (here.paused) return html`${state('paused')} ${waiting(here.waiting)} until somebody resumes it.`
  if (here.scheduled && questionOf({ queue: here.name })) return 'These questions are open. Choose one to answer it.'
  const again = series.retried.slice(-4).some(Boolean) && 'Some tasks fail, and will be tried again.'
  if (reason?.code === 'after') return html`No task is ready: ${because(reason)}`
  if (!here.waiting) return again || (here.running ? 'Nothing waits: each new task starts at once.' : 'Nothing waits.')
  const waits = html`The oldest task waits for <b>${span(now() - here.oldest)}</b>${reason ? html`: ${because(reason)}` : '.'}`
  const recent = (values) => values.slice(-8).reduce((sum, n) => sum + n, 0) / (8 * series.step / 60_000)
  const [come, done, failed] = [series.inserted, series.done, series.failed].map(recent).map(Math.round)
  const fail = failed > 0 && `, ${count(failed)} ${failed === 1 ? 'fails' : 'fail'}`
  const goes = html`${count(done)} ${done === 1 ? 'is' : 'are'} done a minute${fail}.`
  return come > 1.1 * (done + failed)
    ? html`Falls behind: <b>${count(come)} come and ${goes}</b> ${waits}`
    : html`${waits} ${done + failed > 0 && goes}`
}

customElements.define('rq-queue', Queue)
