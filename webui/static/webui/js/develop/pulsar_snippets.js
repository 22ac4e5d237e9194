/** Runnable examples for Apache Pulsar's clients. */

import { config } from "../kit/index.js";

/** Null if the node does not listen for them. */
export const binaryUrl = config.identity.binaryUrl;
export const PULSAR_LANGUAGES = { java: "Java", go: "Go", pulsar: "Pulsar for Python" };

const quote = JSON.stringify;
const setUp = (commands) =>
  `# Order is per key, not per topic.\n${commands}\nexport SCALABLE_TOKEN=YOUR_TOKEN`;

/** Return the titles and code of the examples for each of `PULSAR_LANGUAGES`. */
export const pulsarSnippets = (topic) => ({
  java: {
    "Set up": setUp("# Add the dependency org.apache.pulsar:pulsar-client-v5:5.0.1."),
    "Produce and consume": `\
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

public class Hello {
    public static void main(String[] args) throws Exception {
        var topic = ${quote(`topic://${topic}`)};
        var token = AuthenticationFactory.token(System.getenv("SCALABLE_TOKEN"));
        // With more I/O threads, client 5.0.1 can acknowledge a message before it is received.
        var policy = ConnectionPolicy.builder().ioThreads(1).build();
        try (var client = PulsarClient.builder().serviceUrl(${quote(binaryUrl)}).authentication(token).connectionPolicy(policy).build();
             var consumer = client.newStreamConsumer(Schema.string()).topic(topic).subscriptionName("java").subscribe();
             var producer = client.newProducer(Schema.string()).topic(topic).create()) {
            producer.newMessage().key("customer-1").value("Hello from Java").send();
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
	consumer := must(client.Subscribe(pulsar.ConsumerOptions{Topic: topic, SubscriptionName: "go"}))
	defer consumer.Close()
	producer := must(client.CreateProducer(pulsar.ProducerOptions{Topic: topic}))
	must(producer.Send(ctx, &pulsar.ProducerMessage{Key: "customer-1", Payload: []byte("Hello from Go")}))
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
consumer = client.subscribe(topic, "python")
producer = client.create_producer(topic, batching_enabled=True)
producer.send(b"Hello from pulsar-client", partition_key="customer-1")
message = consumer.receive()
print(message.partition_key(), message.data())
consumer.acknowledge(message)
client.close()`,
  },
});
