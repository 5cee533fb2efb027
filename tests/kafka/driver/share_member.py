"""A member of a share group with librdkafka, which cannot renew locks: see ../sharemember_test.go.

    python3 share_member.py DIRECTORY_OF_CONFLUENT_KAFKA SERVERS JOURNAL GROUP NAME
"""
import signal
import sys
import threading

sys.path.insert(0, sys.argv[1])
from confluent_kafka import AcknowledgeType, ShareConsumer

JOB_KINDS, REJECTED, FAILING, FLAKY = 20, 3, 5, 7

servers, path, group, name = sys.argv[2:]
journal = open(path, 'a', buffering=1)


def note(kind, message):
    journal.write(f'{name} {kind} {message.partition()}@{message.offset()}\n')


def process(consumer, messages):
    accepted = []
    for message in messages:
        if message.error():
            sys.exit(message.error())
        note('delivered', message)
        job = message.offset() % JOB_KINDS
        if job == REJECTED:
            consumer.acknowledge(message, AcknowledgeType.REJECT)
        elif job == FAILING or job == FLAKY and message.delivery_count() == 1:
            consumer.acknowledge(message, AcknowledgeType.RELEASE)
        else:
            note('processed', message)
            consumer.acknowledge(message, AcknowledgeType.ACCEPT)
            accepted.append(message)
    errors = {p.partition: error for p, error in consumer.commit_sync().items()}
    for message in accepted:
        if error := errors.get(message.partition(), 'no result'):
            print(error, file=sys.stderr)
        else:
            note('accepted', message)


def main():
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    settings = {'bootstrap.servers': servers, 'group.id': group, 'client.id': name, 'max.poll.records': 10, 'share.acknowledgement.mode': 'explicit'}
    with ShareConsumer(settings) as consumer:
        consumer.subscribe([group])
        while not stopped.is_set():
            journal.write(f'{name} polling -\n')
            process(consumer, consumer.poll(1))


main()
