"""Uses kafka-python for the tests: see ../driver_test.go.

    python3 kafka_python.py DIRECTORY_OF_KAFKA_PYTHON SERVERS COMMAND ARGUMENTS...
"""
import base64
import json
import logging
import os
import signal
import sys

sys.path.insert(0, sys.argv[1])
import kafka.admin

servers = sys.argv[2].split(',')

if kafka.__version__ == '2.0.2':
    # This version raises ValueError if a connection closes while a request waits to be sent, as when a test kills the broker.
    register_send_sockets = kafka.KafkaClient._register_send_sockets

    def register_open_sockets(client):
        client._sending -= {conn for conn in list(client._sending) if conn._sock is None}
        register_send_sockets(client)

    kafka.KafkaClient._register_send_sockets = register_open_sockets


def version():
    print(kafka.__version__)


def create(topic):
    admin = kafka.KafkaAdminClient(bootstrap_servers=servers)
    admin.create_topics([kafka.admin.NewTopic(topic, num_partitions=1, replication_factor=3)])
    assert topic in admin.list_topics()  # version 2.3 needs the authorized operations for this
    admin.close()


def decode(text):
    return None if text is None else base64.b64decode(text)


def encode(data):
    return None if data is None else base64.b64encode(data).decode()


def produce(topic, codec):
    settings = {'acks': 'all', 'retries': 1000, 'max_in_flight_requests_per_connection': 1, 'linger_ms': 5}
    if 'enable_idempotence' in kafka.KafkaProducer.DEFAULT_CONFIG:
        settings['enable_idempotence'] = True
    producer = kafka.KafkaProducer(bootstrap_servers=servers, compression_type=None if codec == 'none' else codec, **settings)
    sent = []
    for record in map(json.loads, sys.stdin):
        headers = [(h['Key'], decode(h['Value'])) for h in record['Headers'] or []]
        sent.append(producer.send(topic, decode(record['Value']), decode(record['Key']), headers, timestamp_ms=record['Millis']))
    for future in sent:
        future.get()
    producer.close()


def consume(topic, number):
    consumer = kafka.KafkaConsumer(bootstrap_servers=servers, auto_offset_reset='earliest')
    consumer.assign([kafka.TopicPartition(topic, 0)])
    for _, record in zip(range(int(number)), consumer):
        headers = [{'Key': key, 'Value': encode(value)} for key, value in record.headers]
        print(json.dumps({'Key': encode(record.key), 'Value': encode(record.value), 'Headers': headers or None, 'Millis': record.timestamp}))
    consumer.close()


def member(topic, session_ms, isolation):
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    settings = {'isolation_level': isolation} if 'isolation_level' in kafka.KafkaConsumer.DEFAULT_CONFIG else {}
    consumer = kafka.KafkaConsumer(topic, bootstrap_servers=servers, group_id=topic, auto_offset_reset='earliest',
                                   session_timeout_ms=int(session_ms), heartbeat_interval_ms=200, auto_commit_interval_ms=200, **settings)
    consumer.topics()  # version 3.0 can hang if it joins before it has metadata: see docs/reference/clients.md
    while not signals:
        try:
            polled = consumer.poll(timeout_ms=200)
        except kafka.errors.KafkaConnectionError:  # version 3.0 has asked a dead node for the coordinator: see docs/reference/clients.md
            continue
        for records in polled.values():
            sys.stdout.write(''.join(record.value.decode() + '\n' for record in records))
            sys.stdout.flush()
    consumer.close()


class ExitWhenRefused(logging.Handler):
    """kafka-python logs a failed authentication as an error, and retries it for a minute."""

    def emit(self, record):
        os._exit(1)


def authenticate(topic, mechanism, user, password, ca_file):
    logging.getLogger().addHandler(ExitWhenRefused(logging.ERROR))
    producer = kafka.KafkaProducer(bootstrap_servers=servers, security_protocol='SASL_SSL', ssl_cafile=ca_file,
                                   sasl_mechanism=mechanism, sasl_plain_username=user, sasl_plain_password=password)
    producer.send(topic, b'v').get()
    producer.close()


logging.basicConfig(level=logging.WARNING)
commands = {command.__name__: command for command in (version, create, produce, consume, member, authenticate)}
commands[sys.argv[3]](*sys.argv[4:])
