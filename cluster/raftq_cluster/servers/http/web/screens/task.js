// Task: why it failed, or does not run, with what, what happened to it, and the way back.
import { html } from '../parts/html.js'
import { ago, argumentsOf, celeryCall, clock, errorOf, exact, line, moment, span, valueLine, word } from '../parts/format.js'
import { icon, state as mark } from '../parts/marks.js'
import { because, head, press, section } from '../parts/page.js'
import { ask, checkValue, valueField, valueOf } from '../parts/ask.js'
import { move, remove, runAgain } from '../parts/bulk.js'
import { told } from '../parts/progress.js'
import '../parts/traceback.js'
import '../parts/life.js'
import { claimant as me, get, modify, parse, read } from '../parts/api.js'
import { now, runsJobs, seesAll, workers } from '../parts/cluster.js'
import { failures, isOf } from '../parts/errors.js'
import { saysOf } from '../parts/events.js'
import { flow } from '../parts/flow.js'
import { homeOf, stateOf } from '../parts/places.js'
import { errorPage, queuePage } from '../parts/screens.js'
import { answer, answeredQueue, questionOf, stepsOf as stepsOfJob, stepsSection } from '../parts/steps.js'
import { Screen } from '../parts/screen.js'

const MAX_FOLLOWERS = 5
const MAX_AWAITED = 50 // ids in one address

const trailOf = (home, state) => html`
  <a href="queues.html">Queues</a><span>/</span><a href="${queuePage(home, state)}">${home}</a>`
const titleOf = (name, id) => html`${name} <span class="id">${id}</span>`

const indented = (value) => JSON.stringify(value, null, 4).replaceAll('\n', '\n    ')

const errorSection = (task, alike, isWhole) => {
  const { type, says, traceback } = errorOf(task.err)
  return html`
    <section class="section error" aria-labelledby="error">
      <header>
        <h2 id="error">${type || says}</h2>
        ${traceback && html`
          <button class="bare whole" type="button" data-press="whole" aria-pressed="${isWhole}">Whole text</button>`}
      </header>
      ${type && html`<p class="message">${says}</p>`}
      ${traceback && html`<rq-traceback></rq-traceback>`}
      ${alike && alike.tasks > 1 && html`<p class="alike">${icon('failed')}
        <span>${exact(alike.tasks - 1)} more failed like this since ${moment(alike.first, now())}.</span>
        <a href="${errorPage(alike.queue, alike.error)}">See them together</a></p>`}
    </section>`
}

const call = (name, named) => html`${name}(${named.map(([field, given]) => html`
    <span>${field}=</span>${indented(given)},`)}\n)`

function valueSection(task, name) {
  const named = task.value === undefined ? null : argumentsOf(task.value)
  const called = celeryCall(task.value)
  if (called) return section('Arguments', '', html`<pre class="call" tabindex="0">${name}(${called.given})</pre>`)
  const plain = () => (task.value === undefined ? valueLine(task) : JSON.stringify(task.value, null, 4))
  return section(named ? 'Arguments' : 'Value', '', html`
    <pre class="call" tabindex="0">${named ? call(name, named) : plain()}</pre>`)
}

const resultSection = (task) => section('Result', `kept until ${moment(task.at, now())}`, html`
  <pre class="call" tabindex="0">${JSON.stringify(task.value?.['#']?.result ?? null, null, 4)}</pre>`)

// Of more followers than are drawn, the command lists all.
function flowSection(seen) {
  const hasFollowers = seen.followers.tasks.length > 0
  const title = seen.awaited.length ? `What it waits for${hasFollowers ? ', and what waits for it' : ''}` : 'What waits for it'
  return section(title, '', html`
    ${flow(seen, now())}
    ${seen.followers.next && html`<rq-command line="raftq tasks --after ${word(seen.task.id)}"></rq-command>`}`)
}

// Of these in a row the last one is enough: a running job says each second how far it is, and keeps its lease.
const isOfRunning = (event) => ['changed', 'renewed'].includes(event?.kind)
const stepsOf = (events) => events.filter((event, n) =>
  !(isOfRunning(event) && isOfRunning(events[n + 1]) && event.by === events[n + 1].by))

const historySection = ({ events, since }, created) => section('What happened', '', html`
  ${events.some(({ kind }) => kind === 'claimed') && html`<rq-life></rq-life>`}
  <ol class="story">${stepsOf(events).reverse().map((event) => html`
    <li><time>${clock(event.at)}</time><p><b>${event.kind}</b> ${saysOf(event, now())}</p>
    </li>`)}
  </ol>
  ${created < since && html`<p class="note foot">What happened before ${moment(since, now())} is not kept.</p>`}`)

// Runs of the task, for the drawing: from each claim to what ended it.
function lifeOf({ events }, isOver) {
  const attempts = []
  for (const event of events) {
    if (event.kind === 'claimed') attempts.push({ at: event.at, ms: 0, isBad: false, isOpen: true })
    const last = attempts.at(-1)
    if (!last?.isOpen || event.kind === 'claimed') continue
    last.ms = event.at - last.at
    last.isOpen = isOfRunning(event)
    last.isBad = ['retried', 'failed', 'expired'].includes(event.kind)
  }
  const to = isOver ? events.at(-1).at : now()
  for (const each of attempts) if (each.isOpen) each.ms = to - each.at
  return { from: events[0].at, to, attempts }
}

// One that failed for good at once has no attempt counted, and was tried nevertheless.
const attemptsOf = ({ attempt, err }) => attempt || (err ? 1 : 0)

// A task that has ended: the node knows for a while what happened to it.
function gone({ history }) {
  const [first, last] = [history.events[0], history.events.at(-1)]
  const home = homeOf(last.queue)
  const by = saysOf(last, now())
  return html`
    ${head({
      trail: trailOf(home),
      title: titleOf(home.split('/').at(-1), last.id),
      says: html`${mark(last.kind === 'done' ? 'finished' : 'cancelled', last.kind)} ${ago(last.at, now())}${by.length > 0 && ', '}${by}`,
    })}
    ${historySection(history, first.kind === 'inserted' ? first.at : 0)}`
}

const says = {
  failed: (task) => {
    const n = attemptsOf(task)
    return `${n ? `after ${exact(n)} ${n === 1 ? 'attempt' : 'attempts'}, ` : ''}${ago(task.modified, now())}`
  },
  waiting: (task) => `for ${span(now() - task.at)}:`,
  scheduled: (task) => `for ${moment(task.at, now())}:`,
  blocked: () => 'because',
  running: (task) => `${task.claimed_at ? `for ${span(now() - task.claimed_at)}, ` : ''}by ${task.claimant}`,
  finished: (task) => ago(task.modified, now()),
  cancelled: (task) => ago(task.modified, now()),
}

const waitsForParts = (task) => stepsOfJob(task).some(({ parts, until }) => parts && until)

class Task extends Screen {
  isWhole = false
  asked = this.given.get('id') ?? ''
  address = `/v1/tasks/${encodeURIComponent(this.asked)}`

  // The node looks through all events for them, so they are asked for once a version.
  async historyOf({ version }) {
    if (this.known?.version !== version) {
      this.known = { version, history: await get(`${this.address}/history`) }
    }
    return this.known.history
  }

  // A token may not read them all: then their ids are all that is known.
  async awaitedBy({ after }) {
    const ids = after.slice(0, MAX_AWAITED)
    const { tasks } = await read('/v1/tasks', { id: ids, omit_values: true })
    return ids.map((id) => tasks.find((task) => task.id === id) ?? { id })
  }

  async look() {
    try {
      return await this.lookUp()
    } catch (problem) {
      if (problem.code !== 'task_not_found') throw problem
      const history = await get(`${this.address}/history`)
      if (!history.events.length) throw problem
      return { history, state: 'finished' }
    }
  }

  async lookUp() {
    const task = await read(this.address, {}, { isExact: true })
    const history = await this.historyOf(task)
    const home = homeOf(task.queue)
    const state = stateOf(task, now())
    this.isPolled = ['waiting', 'scheduled', 'blocked'].includes(state) // the reason has times in it
    const reason = this.isPolled && await read(`${this.address}/reason`)
    const awaited = state === 'blocked' ? await this.awaitedBy(task) : []
    const followers = await read('/v1/tasks', { after: task.id, limit: MAX_FOLLOWERS, omit_values: true })
    const alike = state === 'failed' && (await failures(task.queue)).find((group) => isOf(group)(task))
    return { task, history, state, reason, alike, awaited, followers, home }
  }

  view(seen) {
    const { task, history, state, reason, home } = seen
    if (!task) return gone(seen)
    const steps = stepsOfJob(task)
    const name = celeryCall(task.value)?.name ?? home.split('/').at(-1)
    return html`
      ${head({
        trail: trailOf(home, state),
        title: titleOf(name, task.id),
        says: html`${mark(state)} ${says[state](task)} ${reason && because(reason)}`,
        presses: [this.answerPress(), this.pressesOf(state, task, home)],
      })}
      <div class="two job">
        <div>
          ${task.err && errorSection(task, seen.alike, this.isWhole)}
          ${state === 'finished' && resultSection(task)}
          ${steps.length > 0 && stepsSection(steps, now(), (n) => this.pressFrom(n, state, task, home), state === 'running')}
          ${valueSection(task, name)}
          ${(seen.awaited.length > 0 || seen.followers.tasks.length > 0) && flowSection(seen)}
          ${historySection(history, task.created)}
        </div>
        <aside class="section" aria-label="Facts">
          ${facts(task, home)}
          <h3>The same in a terminal</h3>
          <rq-command line="${line('raftq get', [task.id])}"></rq-command>
        </aside>
      </div>`
  }

  drawn() {
    const { task, history, state } = this.seen
    const traceback = this.querySelector('rq-traceback')
    if (traceback) {
      traceback.text = errorOf(task.err).traceback
      traceback.whole = this.isWhole
    }
    const life = this.querySelector('rq-life')
    if (life) life.life = lifeOf(history, ['failed', 'finished', 'cancelled'].includes(state))
  }

  // The question that this task is, or the first one for which it waits.
  question() { return [this.seen.task, ...this.seen.awaited].find(questionOf) }

  answerPress() {
    const question = this.question()
    return question && press('answer', `Answer ${questionOf(question)}`,
      { key: 'a', kind: 'chief', needs: `delete:${question.queue} change:${answeredQueue(question.queue)}` })
  }

  answer() {
    const question = this.question()
    return this.act(answer(question, question.value?.job ?? this.asked))
  }

  // Not while the job waits for parts: they would have to be cancelled, which raftq requeue --step does.
  pressFrom(n, state, task, home) {
    const { queue } = task
    const needs = state === 'failed' ? `delete:${queue} insert:${home} change:${home}` : `change:${queue}`
    return ['failed', 'waiting', 'scheduled', 'blocked'].includes(state) && !waitsForParts(task)
      && press('from', 'Run again from here', { kind: 'bare', value: n, needs })
  }

  // As job.requeue(step=n) does.
  async from({ value: n }) {
    const { task: { id, version, value }, home } = this.seen
    const command = line('raftq requeue', [id], `--step ${n}`)
    const form = await ask({
      title: `Run ${id} again from step ${n}?`,
      says: 'It forgets the results of this step and of all later ones.',
      commands: () => [command],
      press: 'Run again',
    })
    if (!form) return
    const header = { ...value['#'], steps: value['#'].steps.slice(0, n - 1) }
    const change = { id, version, queue: home, delay_ms: 0, attempt: 0, err: '', value: { ...value, '#': header } }
    await this.act(told(() => modify({ changes: [change] }), `${id} runs again from step ${n}`, command))
  }

  pressesOf(state, { queue, value }, home) {
    const back = `delete:${queue} insert:${home}`
    const editing = state === 'failed' ? back : `change:${queue}`
    const edit = value !== undefined && press('edit', 'Edit', { key: 'e', needs: editing })
    const away = press('move', 'Move', { needs: `delete:${queue}` })
    const gone = press('delete', 'Delete', { kind: 'grave', needs: `delete:${queue}` })
    return {
      failed: [press('again', 'Run again', { key: 'r', kind: 'chief', needs: back }), edit, away, gone],
      waiting: [edit, away, gone],
      blocked: [edit, gone],
      scheduled: [press('soon', 'Run now', { key: 'r', kind: 'chief', needs: `change:${queue}` }), edit, gone],
      running: press('cancel', 'Cancel', { kind: 'grave', needs: `delete:${queue}` }),
    }[state] ?? [press('more', 'Run once more', { key: 'r', needs: `insert:${home}` }), gone]
  }

  missing() {
    return head({
      title: `There is no task ${this.asked}`,
      says: `It ended some time ago, or the id is wrong${seesAll() ? '' : ', or your token may not see it'}.`,
      presses: html`<a class="button" href="queues.html">Queues</a>`,
    })
  }

  whole() {
    this.isWhole = !this.isWhole
    this.redraw()
  }

  async act(doing) {
    await doing
    await this.refresh()
  }

  again() { return this.act(runAgain([{ ids: [this.asked] }])) }
  move() { return this.act(move([{ ids: [this.asked] }])) }

  // The parts for which a job waits go with it.
  delete() {
    const { task } = this.seen
    const ids = [task.id, ...(waitsForParts(task) && task.after || [])]
    const pieces = Array.from({ length: Math.ceil(ids.length / MAX_AWAITED) }, (_, n) => ids.slice(n * MAX_AWAITED, (n + 1) * MAX_AWAITED))
    return this.act(remove(pieces.map((piece) => ({ ids: piece }))))
  }

  soon() {
    const { id, version } = this.seen.task
    return this.act(told(() => modify({ changes: [{ id, version, delay_ms: 0 }] }), `${id} can run now`,
      `raftq modify - <<< ${word(JSON.stringify({ changes: [{ id, version, delay_ms: 0 }] }))}`))
  }

  more() {
    const { task: { value, value_b64 }, home } = this.seen
    const named = value_b64 === undefined && argumentsOf(value)
    const plain = named ? Object.fromEntries(named) : value
    const insert = value_b64 === undefined ? { queue: home, value: plain } : { queue: home, value_b64 }
    const put = () => modify({ inserts: [insert] })
    return this.act(told(put, ({ inserted: [task] }) => `${task.id} runs with the same value`,
      line('raftq put', [home, JSON.stringify(plain ?? value_b64)])))
  }

  async cancel() {
    const { task } = this.seen
    const { id } = task
    const form = await ask({
      title: `Cancel ${id}?`,
      says: `${task.claimant} learns of it when it next renews the lease, and ends it. What it has done stays done.`,
      commands: () => [line('raftq cancel', [id])],
      press: 'Cancel the task',
      grave: true,
    })
    if (!form) return
    await this.act(told(async () => {
      const { version, claimant, queue, value } = await read(this.address) // its lease may have been renewed meanwhile
      if (!(value instanceof Object) || !runsJobs(await workers(), queue)) {
        return modify({ claimant, by: me.name, deletes: [{ id, version }] })
      }
      // As job.cancel() does: the job keeps its place until its function has ended.
      const header = { ...value['#'], cancelled: true, start_deadline: 0, incompatible_since: 0 }
      return modify({ claimant, by: me.name, changes: [{ id, version, value: { ...value, '#': header } }] })
    }, `${id} is cancelled`, line('raftq cancel', [id])))
  }

  async edit() {
    const { task, state, home } = this.seen
    const { id } = task
    const isFailed = state === 'failed'
    const again = isFailed ? { queue: home, delay_ms: 0, attempt: 0, err: '' } : {}
    const line = (given) => {
      const rest = JSON.stringify({ id, version: task.version, ...again }).slice(1, -1)
      return `raftq modify - <<< ${word(`{"changes":[{${rest},"value":${valueOf(given)}}]}`)}`
    }
    const form = await ask({
      title: `Edit ${id}`,
      says: isFailed ? `It goes back to ${home} with this value, and no attempt counted.` : 'It stays in its queue.',
      fields: valueField(task.value),
      check: checkValue,
      commands: (given) => [line(given)],
      press: isFailed ? 'Save and run again' : 'Save',
    })
    if (!form) return
    const change = { id, version: task.version, ...again, value: parse(form.get('value')) }
    const says = isFailed ? `${id} runs again` : `${id} is changed`
    await this.act(told(() => modify({ changes: [change] }), says, line(form)))
  }
}

const facts = (task, home) => {
  const progress = task.value?.['#']?.progress
  const all = [
    ['Progress', progress !== undefined && (typeof progress === 'string' ? progress : JSON.stringify(progress))],
    ['Queue', html`<a href="${queuePage(home)}">${home}</a>`],
    ['Group', task.group],
    ['Inserted', moment(task.created, now())],
    ['Changed', moment(task.modified, now())],
    ['Attempts', exact(attemptsOf(task))],
    ['Claims', exact(task.claims)],
    ['Lost leases', task.expired_leases > 0 && exact(task.expired_leases)],
    ['Priority', task.priority !== 0 && exact(task.priority)],
    ['Version', exact(task.version)],
  ]
  return html`<dl class="facts">${all.map(([name, value]) => value && html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`
}

customElements.define('rq-task', Task)
