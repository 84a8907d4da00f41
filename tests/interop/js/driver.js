// Runs the commands that transactions.py describes.
const { Kafka, logLevel } = require('kafkajs')
const readline = require('readline')
const { setTimeout: pause } = require('timers/promises')
const security = require('./security.js')

const { BOOTSTRAP, NAME, TIMEOUT_MS } = process.env
const retry = { retries: 30, maxRetryTime: 1000 }
const kafka = new Kafka({ brokers: BOOTSTRAP.split(','), ...security, retry, logLevel: logLevel.NOTHING })
const producer = kafka.producer({
  transactionalId: NAME,
  transactionTimeout: Number(TIMEOUT_MS),
  idempotent: true,
  maxInFlightRequests: 1,
})
const received = []
let transaction

const commands = {
  init: () => producer.connect(),
  begin: async () => { transaction = await producer.transaction() },
  commit: () => transaction.commit(),
  abort: () => transaction.abort(),
  send: (topic, partition, value) => transaction.send({ topic, messages: [{ partition: Number(partition), value }] }),
  subscribe: async () => {
    const consumer = kafka.consumer({ groupId: NAME, readUncommitted: false })
    await consumer.connect()
    await consumer.subscribe({ topics: [NAME], fromBeginning: true })
    await consumer.run({ autoCommit: false, eachMessage: async ({ message }) => received.push(`${message.value}`) })
  },
  poll: () => pause(200),
  offset: (offset) =>
    transaction.sendOffsets({ consumerGroupId: NAME, topics: [{ topic: NAME, partitions: [{ partition: 0, offset }] }] }),
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [command, ...words] = line.split(' ')
    try {
      await commands[command](...words)
      console.log('ok', ...(command === 'poll' ? received.splice(0) : []))
    } catch (error) {
      console.log('error', String(error).replace(/\s+/g, ' '))
    }
  }
  process.exit()
}

main()
