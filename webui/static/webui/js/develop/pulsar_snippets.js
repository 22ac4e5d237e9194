/** Runnable examples for Apache Pulsar's clients. */

import { config } from "../kit/index.js";

/** Null if the node does not listen for them. */
export const binaryUrl = config.identity.binaryUrl;
export const PULSAR_LANGUAGES = { java: "Java", go: "Go", pulsar: "Pulsar for Python" };

const quote = JSON.stringify;
/** A fixed name would leave a backlog behind, and would belong to the first role that ran the example. */
export const CHOOSE_SUBSCRIPTION = `\
# Choose a new name. The subscription keeps its unread messages until you delete it.
export SUBSCRIPTION=YOUR_SUBSCRIPTION`;

const setUp = (commands) =>
  `# Order is per key, not per topic.\n${commands}\nexport SCALABLE_TOKEN=YOUR_TOKEN\n${CHOOSE_SUBSCRIPTION}`;

/** Return the titles and code of the examples for each of `PULSAR_LANGUAGES`. */
export const pulsarSnippets = (topic, { isTyped }) => ({
  java: {
    "Set up": setUp("# Add the dependency org.apache.pulsar:pulsar-client-v5:5.0.2."),
    "Produce and consume": `\
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

public class Hello {
    public static void main(String[] args) throws Exception {
        var topic = ${quote(`topic://${topic}`)};
        var schema = ${isTyped ? "YOUR_SCHEMA" : "Schema.string()"};
        var subscription = System.getenv("SUBSCRIPTION");
        var token = AuthenticationFactory.token(System.getenv("SCALABLE_TOKEN"));
        // With more I/O threads, client 5.0.2 can acknowledge a message before it is received.
        var policy = ConnectionPolicy.builder().ioThreads(1).build();
        try (var client = PulsarClient.builder().serviceUrl(${quote(binaryUrl)}).authentication(token).connectionPolicy(policy).build();
             var consumer = client.newStreamConsumer(schema).topic(topic).subscriptionName(subscription).subscribe();
             var producer = client.newProducer(schema).topic(topic).create()) {
            producer.newMessage().key("customer-1").value(${isTyped ? "YOUR_VALUE" : quote("Hello from Java")}).send();
            var message = consumer.receive();
            System.out.println(message.value());
            consumer.acknowledgeCumulative(message.id());
        }
    }
}`,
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
	client := must(pulsar.NewClient(pulsar.ClientOptions{URL: ${quote(binaryUrl)}, Authentication: token}))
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
    "Set up": setUp("pip install pulsar-client"),
    "Produce and consume": `\
import os
import pulsar

topic = ${quote(`persistent://${topic}`)}
client = pulsar.Client(${quote(binaryUrl)}, pulsar.AuthenticationToken(os.environ["SCALABLE_TOKEN"]))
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
