// Print the ids of new tasks, as a published client tells them: node reader.mjs eventsource URL
import { createRequire } from 'node:module'

const [library, url] = process.argv.slice(2)
const client = createRequire(`${process.cwd()}/.venv-streams/`)(library)
const show = ({ data }) => console.log(JSON.parse(data).id ?? 'begin')

if (library === 'eventsource') {
  const source = new client.EventSource(url)
  for (const name of ['begin', 'message']) source.addEventListener(name, show)
} else {
  client.createEventSource({ url, onMessage: show })
}
