"""Produces and consumes with librdkafka's OIDC login. Arguments: servers, token URL, topic and group, seconds."""

import sys
import time

from confluent_kafka import Consumer, Producer

servers, token_url, name, seconds = sys.argv[1:]
errors = []
config = {
    "bootstrap.servers": servers,
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "OAUTHBEARER",
    "sasl.oauthbearer.method": "oidc",
    "sasl.oauthbearer.token.endpoint.url": token_url,
    "sasl.oauthbearer.client.id": "librdkafka",
    "sasl.oauthbearer.client.secret": "secret",
    "error_cb": errors.append,
}
producer = Producer(config)
consumer = Consumer(config | {"group.id": name, "auto.offset.reset": "earliest"})
consumer.subscribe([name])
end, count = time.time() + int(seconds), 0
while time.time() < end:
    producer.produce(name, str(count))
    producer.flush()
    assert consumer.poll(60).value().decode() == str(count)
    consumer.commit(asynchronous=False)
    assert not errors, errors
    count += 1
    time.sleep(0.2)
consumer.close()
print(count, "records")
