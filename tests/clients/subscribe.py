"""subscribe.py LIBRARY ADDRESS: prints a record of `orders` in the group LIBRARY, with default settings."""

import asyncio
import sys

import aiokafka
import confluent_kafka
import kafka


def with_confluent_kafka(group: str, address: str) -> object:
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": group})
    consumer.subscribe(["orders"])
    value = consumer.consume()[0].value()
    consumer.close()
    return value


def with_kafka_python(group: str, address: str) -> object:
    consumer = kafka.KafkaConsumer("orders", bootstrap_servers=address, group_id=group)
    value = next(consumer).value
    consumer.close()
    return value


async def with_aiokafka(group: str, address: str) -> object:
    async with aiokafka.AIOKafkaConsumer("orders", bootstrap_servers=address, group_id=group) as consumer:
        return (await consumer.getone()).value


match sys.argv[1:]:
    case ["confluent-kafka" as group, address]:
        print(with_confluent_kafka(group, address))
    case ["kafka-python" as group, address]:
        print(with_kafka_python(group, address))
    case ["aiokafka" as group, address]:
        print(asyncio.run(with_aiokafka(group, address)))
    case _:
        sys.exit(__doc__)
