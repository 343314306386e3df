// subscribe GROUP ADDRESS prints records of "orders" with kafkajs's default settings, until its first commit.
import kafkajs from "kafkajs";

const [groupId, address]: string[] = process.argv.slice(2);
const consumer = new kafkajs.Kafka({ brokers: [address] }).consumer({ groupId });
consumer.on(consumer.events.COMMIT_OFFSETS, (): void => void consumer.disconnect());
await consumer.subscribe({ topics: ["orders"] });
await consumer.run({ eachMessage: async ({ message }): Promise<void> => console.log(String(message.value)) });
