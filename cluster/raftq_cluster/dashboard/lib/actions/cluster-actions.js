// The operator's actions on the Cluster page (perform.js).
import { html } from '../html.js'
import { exact, line, size } from '../format.js'
import { download } from '../api.js'

const REVOKE_MS = 60_000 // time for the browser to save the file

export const transferLeadership = ({ members }) => ({
  dialog: {
    title: 'Transfer leadership',
    message: 'Requests are delayed briefly during the transfer, but do not fail.',
    fields: html`<label class="field">New leader<select name="to" required>
      ${members.map(({ id, role }) => role === 'follower' && html`<option>${id}</option>`)}</select></label>`,
    submit: 'Transfer',
  },
  commands: (form) => [line('raftq cluster transfer', [form.get('to') ?? 'NODE'])],
  run: async ({ form, write }) =>
    `${(await write('/v1/cluster/transfer', { to: form.get('to') })).leader} is now the leader`,
})

export function backUp() {
  const name = `raftq-${new Date().toISOString().slice(0, 10)}.export`
  return {
    dialog: {
      title: 'Download a backup',
      message: `Exports a consistent snapshot of all tasks, docs and settings while the cluster keeps serving. Store the
        file securely: it contains all task values.`,
      submit: 'Download',
    },
    commands: () => [`raftq export ${name}`],
    async run(run) {
      const file = await download('/v1/backup', (bytes) => {
        run.applied = 'No file was saved'
        run.report(`${size(bytes)} downloaded`)
        return !run.isStopped
      })
      const link = Object.assign(document.createElement('a'), { href: URL.createObjectURL(file), download: name })
      link.click()
      setTimeout(() => URL.revokeObjectURL(link.href), REVOKE_MS)
      return `${name} is complete`
    },
  }
}

// In the words of `raftq cluster verify`.
const FAULTS = { different: 'Nodes with different data', damaged: 'Nodes with damaged values' }

export const verifyReplicas = () => ({
  dialog: {
    title: 'Verify replicas',
    message: `Each node hashes its state at the same log index while it keeps serving. This takes seconds for
      a million tasks. A node that has diverged shuts down.`,
    submit: 'Verify',
  },
  commands: () => ['raftq cluster verify'],
  async run(run) {
    const { write } = run
    let found = await write('/v1/cluster/verify', {})
    while (found.members.some(({ state }) => state === 'pending')) {
      found = await write('/v1/cluster/verify', { entry: found.entry })
    }
    const { entry, members } = found
    const findings = Map.groupBy(members.filter(({ state }) => state !== 'same'),
      ({ state }) => FAULTS[state] ?? 'Nodes that could not be checked')
    if (!findings.size) {
      return `${members.length === 1 ? 'The node is' : 'All replicas are'} consistent at log index ${exact(entry)}`
    }
    run.outcome = members.some(({ state }) => state in FAULTS) ? 'faulty' : 'incomplete'
    return [...findings].map(([text, nodes]) => `${text}: ${nodes.map(({ id }) => id).join(', ')}.`).join(' ')
  },
})

export const addNode = ({ members: [{ peer }] }) => ({
  dialog: {
    title: 'Add node',
    message: 'Run this on the new machine. The node catches up as a learner, then becomes a voter.',
    fields: html`<p class="note">On another machine it also requires certificates, like the other nodes. Three or four
      nodes tolerate one failure; five tolerate two.</p>`,
    submit: 'Close',
    dismiss: '',
  },
  commands: () => [`raftqd --node-id NAME --join ${peer} --peer HOST:PORT`],
})
