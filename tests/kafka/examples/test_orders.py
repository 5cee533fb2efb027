from kafka import KafkaConsumer, KafkaProducer


def test_order_arrives(zue):
    producer = KafkaProducer(bootstrap_servers=zue)
    producer.send("orders", b"a book").get(timeout=60)
    producer.close()

    consumer = KafkaConsumer("orders", bootstrap_servers=zue, auto_offset_reset="earliest", consumer_timeout_ms=60_000)
    assert next(consumer).value == b"a book"
    consumer.close()
