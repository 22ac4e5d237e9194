import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.AuthenticationFactory;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.ConsumerBuilder;
import org.apache.pulsar.client.api.DeadLetterPolicy;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.Schema;
import org.apache.pulsar.client.api.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.SubscriptionType;

/** Prints what a pattern consumer receives from dead-letter topics that appear later. Arguments: URL and token. */
public class ClassicClient {
    static PulsarClient client;

    public static void main(String[] arguments) throws Exception {
        try (var opened = PulsarClient.builder().serviceUrl(arguments[0])
                .authentication(AuthenticationFactory.token(arguments[1])).build()) {
            client = opened;
            var inspector = consumer("public/default/inspector").topicsPattern("persistent://public/default/(?!other).*-DLQ")
                    .patternAutoDiscoveryPeriod(1, TimeUnit.DAYS)
                    .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest).subscribe();
            fail("rejected", false);
            System.out.println("dead letter: " + receive(inspector).getValue());
            fail("retried", true);
            System.out.println("dead letter: " + receive(inspector).getValue());
            System.out.println("dead letter: " + receive(consumer("initial").topic("retried-s-DLQ").subscribe()).getValue());
        }
    }

    static void fail(String topic, boolean retries) throws Exception {
        var policy = DeadLetterPolicy.builder().maxRedeliverCount(1).initialSubscriptionName("initial").build();
        var worker = consumer("s").topic(topic).consumerName("worker/".repeat(35)).subscriptionType(SubscriptionType.Shared)
                .enableRetry(retries).deadLetterPolicy(policy).negativeAckRedeliveryDelay(100, TimeUnit.MILLISECONDS).subscribe();
        client.newProducer(Schema.STRING).topic(topic).create().send(topic);
        for (int attempt = 0; attempt < 2; attempt++) {
            if (retries) {
                worker.reconsumeLater(receive(worker), 100, TimeUnit.MILLISECONDS);
            } else {
                worker.negativeAcknowledge(receive(worker));
            }
        }
    }

    static ConsumerBuilder<String> consumer(String subscription) {
        return client.newConsumer(Schema.STRING).subscriptionName(subscription);
    }

    static Message<String> receive(Consumer<String> consumer) throws Exception {
        return consumer.receive(60, TimeUnit.SECONDS);
    }
}
