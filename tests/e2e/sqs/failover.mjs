// Send messages through a load balancer while the leader is killed and responses are cut off. Each must arrive once.
// usage: node failover.mjs LOAD_BALANCER_PORT LEADER_PID SENDS
import assert from 'node:assert/strict'
import { once } from 'node:events'
import http from 'node:http'
import { SQS } from '@aws-sdk/client-sqs'

const [port, leaderPid, sends] = process.argv.slice(2).map(Number)
const SENDERS = 32
const CUT_SHARE = 0.03

// Only first attempts are cut, because the SDK makes three and the leader's death can cost one.
let cut = 0
const agent = new http.Agent({ keepAlive: true })
const cutter = http.createServer((request, response) => {
  const { method, url: path, headers } = request
  request.pipe(http.request({ host: '127.0.0.1', port, agent, method, path, headers }, (upstream) => {
    if (headers['amz-sdk-request'].startsWith('attempt=1') && Math.random() < CUT_SHARE) {
      cut++
      upstream.resume()
      response.destroy()
    } else {
      upstream.pipe(response.writeHead(upstream.statusCode, upstream.headers))
    }
  }).on('error', () => response.destroy()))
}).listen(0, '127.0.0.1')
await once(cutter, 'listening')

const sqs = new SQS({ endpoint: `http://127.0.0.1:${cutter.address().port}` })
const { QueueUrl } = await sqs.createQueue({ QueueName: 'failover', Attributes: { VisibilityTimeout: '600' } })
const concurrently = (work) => Promise.all(Array.from({ length: SENDERS }, work))

const sent = []
let next = 0
let retried = 0
await concurrently(async () => {
  while (next < sends) {
    const MessageBody = String(next++)
    if (next === Math.floor(sends / 3)) process.kill(leaderPid, 'SIGKILL')
    const { MessageId, $metadata } = await sqs.sendMessage({ QueueUrl, MessageBody })
    sent.push(`${MessageBody} ${MessageId}`)
    retried += $metadata.attempts > 1
  }
})

const received = []
await concurrently(async () => {
  for (;;) {
    const { Messages } = await sqs.receiveMessage({ QueueUrl, MaxNumberOfMessages: 10, WaitTimeSeconds: 1 })
    if (!Messages) return
    received.push(...Messages.map(({ Body, MessageId }) => `${Body} ${MessageId}`))
    await sqs.deleteMessageBatch({
      QueueUrl,
      Entries: Messages.map(({ MessageId: Id, ReceiptHandle }) => ({ Id, ReceiptHandle })),
    })
  }
})
const { Attributes } = await sqs.getQueueAttributes({ QueueUrl, AttributeNames: ['All'] })
assert.deepEqual(received.sort(), sent.sort())
assert.deepEqual([sent.length, Attributes.ApproximateNumberOfMessagesNotVisible], [sends, '0'])
assert(retried > 0, 'no send was retried')
console.log(`${sends} messages arrived exactly once; ${cut} responses were cut off, and ${retried} sends retried`)
process.exit()
