// The AWS SDK for JavaScript and sqs-consumer against a node. The SDK verifies the checksum of every body.
import assert from 'node:assert/strict'
import { SQS } from '@aws-sdk/client-sqs'
import { Consumer } from 'sqs-consumer'

const sqs = new SQS()
const create = async (QueueName, Attributes) => (await sqs.createQueue({ QueueName, Attributes })).QueueUrl
const attributesOf = async (QueueUrl) =>
  (await sqs.getQueueAttributes({ QueueUrl, AttributeNames: ['All'] })).Attributes
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms))

async function consumeAll(queueUrl, options) {
  const consumer = Consumer.create({ queueUrl, waitTimeSeconds: 1, suppressFifoWarning: true, ...options })
  const errors = []
  consumer.on('error', (error) => errors.push(error))
  consumer.start()
  for (;;) {
    const counts = await attributesOf(queueUrl)
    if (counts.ApproximateNumberOfMessages === '0' && counts.ApproximateNumberOfMessagesNotVisible === '0') break
    await sleep(200)
  }
  assert.deepEqual(errors, [])
  consumer.stop({ abort: true })
}

const QueueUrl = await create('sdk')
const MessageAttributes = { raw: { DataType: 'Binary', BinaryValue: Uint8Array.of(0, 255) } }
await sqs.sendMessage({ QueueUrl, MessageBody: 'größe <\r>', MessageAttributes })
const { Messages: [message] } = await sqs.receiveMessage({ QueueUrl, MessageAttributeNames: ['All'] })
assert.deepEqual([message.Body, message.MessageAttributes], ['größe <\r>', MessageAttributes])
await sqs.deleteMessage({ QueueUrl, ReceiptHandle: message.ReceiptHandle })
await assert.rejects(sqs.getQueueUrl({ QueueName: 'missing' }), { name: 'QueueDoesNotExist' })
await assert.rejects(sqs.sendMessage({ QueueUrl: QueueUrl.replace('000000000000', 'queue'), MessageBody: 'x' }),
  { name: 'QueueDoesNotExist' })
console.log('the JavaScript SDK works')

// A batch takes longer than its visibility timeout, so it needs heartbeats. It ends between two of them, because
// a heartbeat for a message that has just been deleted is an error.
const bodies = [...'abcdefgh']
await sqs.sendMessageBatch({ QueueUrl, Entries: bodies.map((Id) => ({ Id, MessageBody: Id })) })
const batches = []
await consumeAll(QueueUrl, {
  batchSize: 10, visibilityTimeout: 5, heartbeatInterval: 3,
  handleMessageBatch: async (messages) => {
    await sleep(7_500)
    batches.push(messages.map(({ Body }) => Body), (await sqs.receiveMessage({ QueueUrl })).Messages)
    return messages
  },
})
assert.deepEqual(batches, [bodies, undefined])

// The message "c" always fails. It holds back its group until it is dead-lettered.
const dead = await create('dead.fifo', { FifoQueue: 'true' })
const RedrivePolicy = JSON.stringify({ deadLetterTargetArn: (await attributesOf(dead)).QueueArn, maxReceiveCount: 2 })
const fifo = await create('consumer.fifo', { FifoQueue: 'true', ContentBasedDeduplication: 'true', RedrivePolicy })
await sqs.sendMessageBatch({
  QueueUrl: fifo,
  Entries: bodies.map((Id) => ({ Id, MessageBody: Id, MessageGroupId: 'g' })),
})
let handled = ''
await consumeAll(fifo, {
  batchSize: 1, terminateVisibilityTimeout: true, // sqs-consumer handles a larger batch concurrently, out of order
  handleMessage: async (message) => {
    handled += message.Body
    if (message.Body === 'c') throw new Error('always fails')
    return message
  },
})
assert.deepEqual([handled, (await attributesOf(dead)).ApproximateNumberOfMessages], ['abccdefgh', '1'])

await sqs.sendMessageBatch({
  QueueUrl: fifo,
  Entries: [...'xyz'].map((Id) => ({ Id, MessageBody: Id, MessageGroupId: 'g' })),
})
const { Messages: group } = await sqs.receiveMessage({ QueueUrl: fifo, MaxNumberOfMessages: 10 })
assert.deepEqual(group.map(({ Body }) => Body), [...'xyz'])
console.log('sqs-consumer works')
