// Uses kafkajs for the tests: see ../driver_test.go.
const { Kafka, CompressionTypes, logLevel } = require('kafkajs')
const readline = require('node:readline')

const [servers, command, topic, option] = process.argv.slice(2)
const kafka = new Kafka({ brokers: servers.split(','), logLevel: logLevel.WARN, retry: { retries: 100, maxRetryTime: 1000 } })

async function create() {
  const admin = kafka.admin()
  await admin.connect()
  await admin.createTopics({ topics: [{ topic, numPartitions: 1, replicationFactor: 3 }] })
  await admin.disconnect()
}

const bytes = (base64) => (base64 === null ? null : Buffer.from(base64, 'base64'))

function message(line) {
  const record = JSON.parse(line)
  const headers = {}
  for (const { Key, Value } of record.Headers ?? []) headers[Key] = [...(headers[Key] ?? []), bytes(Value)]
  return { key: bytes(record.Key), value: bytes(record.Value), headers, timestamp: String(record.Millis) }
}

// Sends the lines that have arrived as one batch, and then the next ones.
async function produce() {
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1 })
  await producer.connect()
  let waiting = []
  let sending = Promise.resolve()
  const send = async () => {
    const messages = waiting
    waiting = []
    if (messages.length > 0) await producer.send({ topic, acks: -1, compression: CompressionTypes[option.toUpperCase()], messages })
  }
  for await (const line of readline.createInterface({ input: process.stdin })) {
    waiting.push(message(line))
    sending = sending.then(send)
  }
  await sending
  await producer.disconnect()
}

function line({ key, value, headers, timestamp }) {
  const base64 = (bytes) => (bytes === null ? null : bytes.toString('base64'))
  const pairs = Object.entries(headers).flatMap(([name, values]) => [values].flat().map((one) => ({ Key: name, Value: base64(one) })))
  return JSON.stringify({ Key: base64(key), Value: base64(value), Headers: pairs.length > 0 ? pairs : null, Millis: Number(timestamp) })
}

// Prints the first records of the topic. kafkajs consumes only as a member of a group.
async function consume() {
  const consumer = kafka.consumer({ groupId: 'kafkajs-' + topic, maxWaitTimeInMs: 500 })
  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: true })
  let next = 0
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || reject(payload.error))
    consumer.run({
      eachMessage: async ({ message }) => {
        if (Number(message.offset) !== next || next === Number(option)) return // delivered again after a rebalance, or not wanted
        console.log(line(message))
        next += 1
        if (next === Number(option)) resolve()
      },
    })
  })
  await consumer.disconnect()
  process.stdout.write('', () => process.exit(0)) // after a failover, kafkajs may leave a socket open, which keeps node running
}

async function member() {
  const readUncommitted = process.argv[6] === 'read_uncommitted'
  const consumer = kafka.consumer({ groupId: topic, sessionTimeout: Number(option), heartbeatInterval: 200, maxWaitTimeInMs: 200, readUncommitted })
  process.on('SIGTERM', () => consumer.disconnect().then(() => process.exit(0)))
  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: true })
  await consumer.run({ eachMessage: async ({ message }) => console.log(String(message.value)) })
}

async function authenticate() {
  const [username, password, caFile] = process.argv.slice(6)
  const ssl = { ca: require('node:fs').readFileSync(caFile) }
  const producer = new Kafka({ brokers: [servers], connectionTimeout: 30000, ssl, sasl: { mechanism: option, username, password } }).producer()
  await producer.connect()
  await producer.send({ topic, messages: [{ value: 'v' }] })
  await producer.disconnect()
}

const version = async () => console.log(require('kafkajs/package.json').version)

const commands = { version, create, produce, consume, member, authenticate }
commands[command]().catch((err) => {
  console.error(err)
  process.exit(1)
})
