// The reader that backlogs.py describes.
const { Kafka, logLevel } = require('kafkajs')
const security = require('./security.js')

const topic = process.argv[2]
const kafka = new Kafka({ brokers: process.env.BOOTSTRAP.split(','), ...security, logLevel: logLevel.NOTHING })
const tuning = { minBytes: 1 << 20, maxWaitTimeInMs: 500, maxBytesPerPartition: 8 << 20 }
const consumer = kafka.consumer({ groupId: `kafkajs-${topic}`, readUncommitted: false, ...tuning })

async function eachMessage({ message }) {
  const key = `${message.key}`
  process.stdout.write(`${key}\n`, () => key === 'end' && process.exit())
}

async function main() {
  await consumer.connect()
  await consumer.subscribe({ topics: [topic], fromBeginning: true })
  await consumer.run({ eachMessage })
}

main()
