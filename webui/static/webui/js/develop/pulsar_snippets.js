/** Runnable examples for Apache Pulsar's clients. */

import { config } from "../kit/index.js";

/** Null if the node does not listen for them. */
export const binaryUrl = () => config.identity.binaryUrl;
export const PULSAR_LANGUAGES = { java: "Java", go: "Go", pulsar: "Pulsar for Python" };

const quote = JSON.stringify;
/** A fixed name would leave a backlog behind, and would belong to the first role that ran the example. */
export const CHOOSE_SUBSCRIPTION = `\
# Choose a new name. The subscription keeps its unread messages until you delete it.
export SUBSCRIPTION=YOUR_SUBSCRIPTION`;

const setUp = (commands) =>
  `# Order is per key, not per topic.\n${commands}\nexport SCALABLE_TOKEN=YOUR_TOKEN\n${CHOOSE_SUBSCRIPTION}`;

const JAVA_DEPENDENCY = "# Add the dependency org.apache.pulsar:pulsar-client-v5:5.0.2.";

/**
 * Whoever creates a topic chooses its name, so a name appears only in such a literal, and never in a comment.
 * The literal is ASCII, so that it looks like what it is, and compiles in any encoding.
 */
const javaString = (text) =>
  quote(text).replace(/[^ -~]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);

function javaExample({ topic, serviceUrl, tokenVariable, isTyped, startsAtEarliest = false }) {
  const positionImport = "import org.apache.pulsar.client.api.v5.config.SubscriptionInitialPosition;\n";
  const position = "\n                 .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST)";
  return `\
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
${startsAtEarliest ? positionImport : ""}\
import org.apache.pulsar.client.api.v5.schema.Schema;

public class Hello {
    public static void main(String[] args) throws Exception {
        var topic = ${javaString(topic)};
        var schema = ${isTyped ? "YOUR_SCHEMA" : "Schema.string()"};
        var subscription = System.getenv("SUBSCRIPTION");
        var token = System.getenv("${tokenVariable}");

        // With more I/O threads, client 5.0.2 can acknowledge a message before it is received.
        var policy = ConnectionPolicy.builder().ioThreads(1).build();
        var builder = PulsarClient.builder().connectionPolicy(policy);
        if (token != null) builder.authentication(AuthenticationFactory.token(token));

        try (var client = builder.serviceUrl(${serviceUrl ? javaString(serviceUrl) : "YOUR_SERVICE_URL"}).build();
             var consumer = client.newStreamConsumer(schema).topic(topic).subscriptionName(subscription)${startsAtEarliest ? position : ""}.subscribe();
             var producer = client.newProducer(schema).topic(topic).create()) {
            producer.newMessage().key("customer-1").value(${isTyped ? "YOUR_VALUE" : quote("Hello from Java")}).send();
            var message = consumer.receive();
            System.out.println(message.value());
            consumer.acknowledgeCumulative(message.id());
        }
    }
}`;
}

/** Return the titles and code of the example for a topic of an attached cluster, by its name in Pulsar. */
export const attachedSnippets = (remoteName, { serviceUrl, isTyped }) => ({
  "Set up": `\
${JAVA_DEPENDENCY}
# Leave out the token if the cluster has no authentication.
export PULSAR_TOKEN=YOUR_TOKEN
${CHOOSE_SUBSCRIPTION}`,
  "Produce and consume in Java": javaExample({
    topic: remoteName,
    serviceUrl,
    tokenVariable: "PULSAR_TOKEN",
    isTyped,
    // At the default position, Pulsar can skip a new subscription's first messages after a split.
    startsAtEarliest: true,
  }),
});

/** Return the titles and code of the examples for each of `PULSAR_LANGUAGES`. */
export const pulsarSnippets = (topic, { isTyped }) => ({
  java: {
    "Set up": setUp(JAVA_DEPENDENCY),
    "Produce and consume": javaExample({
      topic: `topic://${topic}`,
      serviceUrl: binaryUrl(),
      tokenVariable: "SCALABLE_TOKEN",
      isTyped,
    }),
  },
  go: {
    "Set up": setUp("go mod init hello\ngo get github.com/apache/pulsar-client-go/pulsar"),
    "Produce and consume": `\
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/apache/pulsar-client-go/pulsar"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	topic, ctx := ${quote(`persistent://${topic}`)}, context.Background()
	token := pulsar.NewAuthenticationToken(os.Getenv("SCALABLE_TOKEN"))
	client := must(pulsar.NewClient(pulsar.ClientOptions{URL: ${quote(binaryUrl())}, Authentication: token}))
	defer client.Close()
	consumer := must(client.Subscribe(pulsar.ConsumerOptions{Topic: topic, SubscriptionName: os.Getenv("SUBSCRIPTION")}))
	defer consumer.Close()
	producer := must(client.CreateProducer(pulsar.ProducerOptions{Topic: topic${isTyped ? ", Schema: YOUR_SCHEMA" : ""}}))
	must(producer.Send(ctx, &pulsar.ProducerMessage{Key: "customer-1", ${isTyped ? "Value: YOUR_VALUE" : 'Payload: []byte("Hello from Go")'}}))
	message := must(consumer.Receive(ctx))
	fmt.Println(string(message.Payload()))
	must(0, consumer.Ack(message))
}`,
  },
  pulsar: {
    "Set up": setUp(
      "# Use Python 3.14 or older. The client has no build for 3.15 yet.\npip install pulsar-client",
    ),
    "Produce and consume": `\
import os
import pulsar

topic = ${quote(`persistent://${topic}`)}
client = pulsar.Client(${quote(binaryUrl())}, pulsar.AuthenticationToken(os.environ["SCALABLE_TOKEN"]))
schema = ${isTyped ? "YOUR_SCHEMA" : "pulsar.schema.BytesSchema()"}
consumer = client.subscribe(topic, os.environ["SUBSCRIPTION"], schema=schema)
producer = client.create_producer(topic, schema=schema, batching_enabled=True)
producer.send(${isTyped ? "YOUR_VALUE" : 'b"Hello from pulsar-client"'}, partition_key="customer-1")
message = consumer.receive()
print(message.partition_key(), message.value())
consumer.acknowledge(message)
client.close()`,
  },
});
