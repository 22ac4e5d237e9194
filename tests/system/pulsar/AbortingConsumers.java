import java.time.Duration;
import java.util.ArrayList;
import java.util.concurrent.CountDownLatch;
import org.apache.pulsar.client.api.v5.MessageId;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.PulsarClientException;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.config.TransactionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * V5 stream consumers that acknowledge batches in transactions, and abort their third one.
 *
 * <p>The arguments are the URL, a token, the topic, and the numbers of consumers and of messages.
 */
public class AbortingConsumers {
    static final int BATCH_MESSAGES = 23;

    public static void main(String[] arguments) throws Exception {
        var client = PulsarClient.builder().serviceUrl(arguments[0])
            // With more I/O threads, client 5.0.2 can acknowledge a message before it is received.
            .connectionPolicy(ConnectionPolicy.builder().ioThreads(1).build())
            .authentication(AuthenticationFactory.token(arguments[1]))
            .transactionPolicy(TransactionPolicy.builder().timeout(Duration.ofMinutes(5)).build()).build();
        var remaining = new CountDownLatch(Integer.parseInt(arguments[4]));
        for (int index = 0; index < Integer.parseInt(arguments[3]); index++) {
            new Thread(() -> consume(client, arguments[2], remaining)).start();
        }
        remaining.await();
        System.exit(0);
    }

    static void consume(PulsarClient client, String topic, CountDownLatch remaining) {
        try {
            var consumer = client.newStreamConsumer(Schema.bytes()).topic(topic).subscriptionName("s").subscribe();
            for (int attempts = 0; ; ) {
                var values = new ArrayList<String>();
                MessageId last = null;
                for (var message : consumer.receiveMulti(BATCH_MESSAGES, Duration.ofMillis(500))) {
                    values.add(new String(message.value()));
                    last = message.id();
                }
                if (last == null) {
                    continue;
                }
                long receivedAt = System.nanoTime();
                var transaction = client.newTransaction();
                consumer.acknowledgeCumulative(last, transaction);
                try {
                    if (++attempts == 3) {
                        transaction.abort();
                    } else {
                        transaction.commit();
                        System.out.println("committed " + receivedAt + " " + String.join(" ", values));
                        values.forEach(value -> remaining.countDown());
                    }
                } catch (PulsarClientException.TransactionConflictException outdated) {
                    System.out.println("conflict");
                }
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }
}
