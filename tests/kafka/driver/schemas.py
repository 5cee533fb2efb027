"""Uses Confluent's serializers for the tests: see schemaDriver in ../schemas_clients_test.go."""

import base64
import json
import sys
from datetime import datetime
from decimal import Decimal

packages, servers, user, password = sys.argv[1:]
sys.path.insert(0, packages)

from confluent_kafka import KafkaException, Producer
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

producer = Producer({
    "bootstrap.servers": servers, "reconnect.backoff.max.ms": 500, "compression.type": "zstd",
    "security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": user, "sasl.password": password,
})


def schema_of(call):
    schema = call["Schema"]
    references = [SchemaReference(**reference) for reference in schema.get("references", [])]
    return Schema(schema["schema"], schema.get("schemaType", "AVRO"), references)


def message_class(call):
    pool = descriptor_pool.DescriptorPool()
    for file in descriptor_pb2.FileDescriptorSet.FromString(base64.b64decode(call["Descriptors"])).file:
        pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(call["Message"]))


def register(registry, call):
    return registry.register_schema(call["Subject"], schema_of(call))


def write(registry, call):
    conf = {"auto.register.schemas": call["Mode"] == "auto", "use.latest.version": call["Mode"] == "latest"}
    schema = schema_of(call)
    value = json.loads(call["Value"])
    if schema.schema_type == "PROTOBUF":
        value = json_format.ParseDict(value, message_class(call)())
        serializer = ProtobufSerializer(type(value), registry, conf)
    elif schema.schema_type == "JSON":
        serializer = JSONSerializer(schema, registry, conf=conf)
    else:
        if "placed" in value:
            value.update(placed=datetime.fromisoformat(value["placed"]), total=Decimal(value["total"]))
        serializer = AvroSerializer(registry, schema, conf=conf)
    data = serializer(value, SerializationContext(call["Topic"], MessageField.VALUE))
    errors = []
    producer.produce(call["Topic"], data, call["Key"], on_delivery=lambda error, _: errors.append(error))
    producer.flush()
    if errors[0]:
        raise KafkaException(errors[0])


def read(registry, call):
    data = base64.b64decode(call["Data"])
    context = SerializationContext(call["Topic"], MessageField.VALUE)
    language = schema_of(call).schema_type
    if language == "PROTOBUF":
        deserializer = ProtobufDeserializer(message_class(call), schema_registry_client=registry)
        return json_format.MessageToDict(deserializer(data, context))
    if language == "JSON":
        return JSONDeserializer(None, schema_registry_client=registry)(data, context)
    value = AvroDeserializer(registry)(data, context)
    if "placed" in value:
        value["placed"] = value["placed"].isoformat(timespec="milliseconds").replace("+00:00", "Z")
        value["total"] = str(value["total"])
    return value


def respond(method, call):
    conf = {"url": ",".join(call["URLs"]), "basic.auth.user.info": f"{user}:{call['Password']}", "retries.wait.ms": 1}
    try:
        with SchemaRegistryClient(conf) as registry:
            return {"Result": {"register": register, "write": write, "read": read}[method](registry, call)}
    except Exception as error:
        return {"Error": {"Message": repr(error), "Status": getattr(error, "http_status_code", 0)}}


for line in sys.stdin:
    request = json.loads(line)
    print(json.dumps(respond(request["Method"], request["Call"])), flush=True)
