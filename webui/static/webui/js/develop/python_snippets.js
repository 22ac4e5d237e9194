/** Runnable examples for the Python SDK. None contains a schema's text, which any producer can choose. */

/** By type of schema: the names to import, and the code that defines `serializer`. */
const SERIALIZERS = {
  AVRO: {
    names: ["Admin", "Serializer"],
    code: 'with Admin() as admin:\n    serializer = Serializer.avro(admin.get_schema(topic)["data"])',
  },
  JSON: { names: ["Serializer"], code: "serializer = Serializer.json(YOUR_CLASS)" },
  PROTOBUF_NATIVE: { names: ["Serializer"], code: "serializer = Serializer.protobuf(YOUR_CLASS)" },
};

const preamble = (topic, names) => `\
from scalable.client import ${names.toSorted().join(", ")}

topic = ${JSON.stringify(topic)}`;

const consume = (setUp, options = "") => `\
import os

${setUp}

with StreamConsumer(topic=topic, subscription=os.environ["SUBSCRIPTION"]${options}) as consumer:
    message = consumer.receive(timeout_seconds=30)
    print(message.key, message.value)
    consumer.acknowledge(message)`;

const withText = (topic) => ({
  Produce: `\
${preamble(topic, ["Producer"])}

with Producer(topic=topic) as producer:
    producer.send("customer-1", "Hello from Python")`,
  Consume: consume(preamble(topic, ["StreamConsumer"])),
});

const withSerializer = (topic, { names, code }) => ({
  Produce: `\
${preamble(topic, [...names, "Producer"])}
${code}

with Producer(topic=topic, serializer=serializer) as producer:
    producer.send("customer-1", YOUR_VALUE)`,
  Consume: consume(`${preamble(topic, [...names, "StreamConsumer"])}\n${code}`, ", serializer=serializer"),
});

const OWN_SERIALIZER = { names: ["Serializer"], code: "serializer = Serializer(YOUR_ENCODER, YOUR_DECODER)" };

/** @param {string} topic @param {?string} schemaType Null if the topic's consumers can read any text. */
export const pythonSnippets = (topic, schemaType) =>
  schemaType ? withSerializer(topic, SERIALIZERS[schemaType] ?? OWN_SERIALIZER) : withText(topic);
