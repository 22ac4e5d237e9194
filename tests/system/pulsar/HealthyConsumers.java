import java.time.Duration;
import java.util.concurrent.Callable;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

/** A producer and every kind of V5 consumer, until the input ends. The arguments are the URL and the topic. */
public class HealthyConsumers {
    static final Duration WAIT = Duration.ofSeconds(1);

    public static void main(String[] arguments) throws Exception {
        var client = PulsarClient.builder().serviceUrl(arguments[0])
            .connectionPolicy(ConnectionPolicy.builder().ioThreads(1).build()).build();
        String topic = arguments[1];

        client.newStreamConsumer(Schema.string()).topic(topic).subscriptionName("stopped-stream").subscribe().close();
        client.newQueueConsumer(Schema.string()).topic(topic).subscriptionName("stopped-queue").subscribe().close();
        var stream = client.newStreamConsumer(Schema.string()).topic(topic).subscriptionName("stream").subscribe();
        var hung = client.newStreamConsumer(Schema.string()).topic(topic).subscriptionName("hung-stream").subscribe();
        var queue = client.newQueueConsumer(Schema.string()).topic(topic).subscriptionName("queue").subscribe();
        var reader = client.newCheckpointConsumer(Schema.string()).topic(topic).startPosition(Checkpoint.earliest()).create();
        var member = client.newCheckpointConsumer(Schema.string()).topic(topic).startPosition(Checkpoint.earliest())
            .consumerGroup("group").create();
        var producer = client.newProducer(Schema.string()).topic(topic).create();

        repeat(() -> producer.newMessage().key("key-" + Math.random()).value("value").send());
        repeat(() -> reader.receive(WAIT));
        repeat(() -> member.receive(WAIT));
        repeat(() -> {
            var message = stream.receive(WAIT);
            if (message != null) {
                stream.acknowledgeCumulative(message.id());
            }
            return null;
        });
        repeat(() -> {
            var message = queue.receive(WAIT);
            if (message != null) {
                queue.acknowledge(message.id());
            }
            return null;
        });

        System.out.println("started");
        System.in.readAllBytes();
        hung.close();
        System.exit(0);
    }

    static void repeat(Callable<?> work) {
        new Thread(() -> {
            try {
                while (true) {
                    work.call();
                    Thread.sleep(20);
                }
            } catch (Exception error) {
                error.printStackTrace();
                System.exit(1);
            }
        }).start();
    }
}
