"""Transact.java for librdkafka."""

import sys

from confluent_kafka import Producer

PARTITIONS = 3


def main(bootstrap: str, transactional_id: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": transactional_id})
    producer.init_transactions()
    for line in map(str.strip, sys.stdin):
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            producer.produce("orders", line.encode(), partition=partition)
        producer.flush()
        if line.startswith("abort"):
            producer.abort_transaction()
        else:
            producer.commit_transaction()
        print(f"ended {line}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
