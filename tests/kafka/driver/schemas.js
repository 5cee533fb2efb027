// Uses one of two clients of the schema registry for the tests: see schemaDriver in ../schemas_clients_test.go.
//
// Both produce with kafkajs, because Confluent's Kafka client for Node.js downloads or compiles librdkafka when it is
// installed. Its serializers are a separate package.
const avro = require('avsc')
const { Kafka, logLevel } = require('kafkajs')
const readline = require('node:readline')

const [library, servers, username, password] = process.argv.slice(2)

// By default, avsc refuses a long with more than 53 bits.
const bigLong = avro.types.LongType.__with({
  fromBuffer: (bytes) => bytes.readBigInt64LE(),
  toBuffer: (n) => {
    const bytes = Buffer.alloc(8)
    bytes.writeBigInt64LE(n)
    return bytes
  },
  fromJSON: BigInt,
  toJSON: Number,
  isValid: (n) => typeof n === 'bigint',
  compare: (a, b) => Math.sign(Number(a - b)),
})
const avroOptions = { typeHook: (schema) => ((schema.type ?? schema) === 'long' ? bigLong : undefined) }

// avsc leaves logical types to the application.
function parseAvro(text) {
  const value = JSON.parse(text.replace(/"id": (\d+)/, '"id": "$1"'))
  if (!value.placed) return value
  const total = Buffer.alloc(4)
  total.writeInt32BE(Math.round(value.total * 100))
  return { ...value, id: BigInt(value.id), placed: BigInt(Date.parse(value.placed)), total }
}

function formatAvro(value) {
  if (!value.placed) return value
  const total = (value.total.readIntBE(0, value.total.length) / 100).toFixed(2)
  return { ...value, id: String(value.id), placed: new Date(Number(value.placed)), total }
}

function confluent(call, type) {
  const sr = require('@confluentinc/schemaregistry')
  const protobuf = require('@bufbuild/protobuf')
  const { FileDescriptorSetSchema } = require('@bufbuild/protobuf/wkt')
  const { VALUE } = sr.SerdeType
  const client = new sr.SchemaRegistryClient({
    baseURLs: call.URLs,
    basicAuthCredentials: { credentialsSource: 'USER_INFO', userInfo: `${username}:${call.Password}` },
    retriesWaitMs: 1,
  })
  const descriptors = protobuf.fromBinary(FileDescriptorSetSchema, Buffer.from(call.Descriptors ?? '', 'base64'))
  const registry = protobuf.createFileRegistry(descriptors)

  async function serialize() {
    const conf = { autoRegisterSchemas: call.Mode === 'auto', useLatestVersion: call.Mode === 'latest' }
    if (type === 'PROTOBUF') {
      const message = protobuf.fromJsonString(registry.getMessage(call.Message), call.Value)
      return new sr.ProtobufSerializer(client, VALUE, { ...conf, registry }).serialize(call.Topic, message)
    }
    // The serializer would look for a schema that it derives from the value.
    if (call.Mode === 'lookup') conf.useSchemaId = await client.getId(call.Subject, call.Schema)
    if (type === 'JSON') {
      const serializer = new sr.JsonSerializer(client, VALUE, { ...conf, validate: true })
      return serializer.serialize(call.Topic, JSON.parse(call.Value))
    }
    const serializer = new sr.AvroSerializer(client, VALUE, { ...conf, ...avroOptions })
    return serializer.serialize(call.Topic, parseAvro(call.Value))
  }

  async function deserialize(data) {
    // A deserializer changes its options so that they refer to its client, so it gets a copy.
    const run = (Deserializer, conf) => new Deserializer(client, VALUE, { ...conf }).deserialize(call.Topic, data)
    if (type === 'JSON') return run(sr.JsonDeserializer, { validate: true })
    if (type === 'AVRO') return formatAvro(await run(sr.AvroDeserializer, avroOptions))
    const message = await run(sr.ProtobufDeserializer, {})
    return protobuf.toJson(registry.getMessage(message.$typeName), message)
  }

  return { register: () => client.register(call.Subject, call.Schema), serialize, deserialize }
}

function kafkajs(call, type) {
  const { SchemaRegistry } = require('@kafkajs/confluent-schema-registry')
  // It takes only one URL, so the test tries the next node instead.
  const connection = { host: call.URLs[0], auth: { username, password: call.Password }, retry: { retries: 0 } }
  // Its validator does not have the metaschema of draft 2020-12, which Confluent's serializer for Go names.
  const client = new SchemaRegistry(connection, { AVRO: avroOptions, JSON: { validateSchema: false } })
  const register = async () => (await client.register({ ...call.Schema, type }, { subject: call.Subject })).id
  const findId = {
    auto: register,
    latest: () => client.getLatestSchemaId(call.Subject),
    lookup: () => client.getRegistryId(call.Subject, 1), // getRegistryIdBySchema does not send the references
  }

  async function serialize() {
    const id = await findId[call.Mode]()
    if (type === 'AVRO') return client.encode(id, parseAvro(call.Value))
    if (type === 'JSON') return client.encode(id, JSON.parse(call.Value))
    const { message } = await client.getSchema(id)
    return client.encode(id, message.fromObject(JSON.parse(call.Value)))
  }

  async function deserialize(data) {
    const value = await client.decode(data)
    return type === 'AVRO' ? formatAvro(value) : value
  }

  return { register, serialize, deserialize }
}

const producer = new Kafka({
  brokers: servers.split(','),
  sasl: { mechanism: 'scram-sha-256', username, password },
  logLevel: logLevel.NOTHING,
  retry: { retries: 100, maxRetryTime: 500 },
}).producer()

async function respond({ Method: method, Call: call }) {
  const client = { confluent, kafkajs }[library](call, call.Schema.schemaType ?? 'AVRO')
  if (method === 'register') return client.register()
  if (method === 'read') return client.deserialize(Buffer.from(call.Data, 'base64'))
  const value = await client.serialize()
  await producer.connect()
  await producer.send({ topic: call.Topic, messages: [{ key: call.Key, value }] })
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    try {
      console.log(JSON.stringify({ Result: await respond(JSON.parse(line)) }))
    } catch (error) {
      // The library for KafkaJS reports a broken connection as status 400.
      const status = /ECONN|EPIPE|socket hang up/.test(error.message) ? 0 : error.status
      console.log(JSON.stringify({ Error: { Message: String(error), Status: status } }))
    }
  }
  await producer.disconnect()
}

main()
