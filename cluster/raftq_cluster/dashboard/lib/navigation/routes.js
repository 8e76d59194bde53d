// The pages in the menu, in order. `key` is the shortcut after g.
export const PAGES = [
  ['overview', 'Overview', 'o', './'],
  ['queues', 'Queues', 'q'],
  ['workflows', 'Workflows', 'l'],
  ['failed', 'Failed', 'f'],
  ['history', 'History', 'h'],
  ['schedules', 'Schedules', 's'],
  ['workers', 'Workers', 'w'],
  ['cluster', 'Cluster', 'c'],
].map(([name, title, key, page = `${name}.html`]) => ({ name, title, key, page }))

// The other pages, and their parent menu items.
const PARENTS = {
  queue: 'queues', task: 'queues', events: 'queues', topics: 'queues', error: 'failed',
  record: 'history', trace: 'history', schedule: 'schedules', token: '',
}

// The page for a URL; undefined for the sign-in page, which has no sidebar.
export function pageOf({ pathname }) {
  const page = pathname.split('/').at(-1).replace(/^index\.html|\.html/, '') || 'overview'
  return [...PAGES.map(({ name }) => name), ...Object.keys(PARENTS)].find((name) => name === page)
}
export const menuOf = (name) => PARENTS[name] ?? name

const ofGroup = (group) => (group ? `&group=${encodeURIComponent(group)}` : '')
export const queuePage = (name, state, group, cursor) =>
  `queue.html?name=${encodeURIComponent(name)}${state ? `&state=${state}` : ''}${ofGroup(group)}${
    cursor ? `&cursor=${encodeURIComponent(cursor)}` : ''}`
export const eventsPage = (queue) => `events.html?queue=${encodeURIComponent(queue)}`
export const taskPage = (id) => `task.html?id=${encodeURIComponent(id)}`
const filtered = (page) => (filters) => {
  const query = String(new URLSearchParams(Object.entries(filters).filter(([, value]) => value)))
  return `${page}${query && `?${query}`}`
}
export const failedPage = filtered('failed.html')
export const historyPage = filtered('history.html')
export const tracePage = filtered('trace.html')
export const isHeaderFilter = (text) => /^[^=\s]+=./.test(text)
export const schedulesPage = filtered('schedules.html')
export const schedulePage = ({ queue, key }) => filtered('schedule.html')({ queue, key })
export const workflowsPage = filtered('workflows.html')
// Several records can have one id. Without a cursor, the page shows the newest.
export const recordPage = ({ id, cursor }) => `record.html?id=${encodeURIComponent(id)}${cursor ? `&at=${cursor}` : ''}`
export const errorPage = (queue, error, group) =>
  `error.html?queue=${encodeURIComponent(queue)}&error=${encodeURIComponent(error)}${ofGroup(group)}`
