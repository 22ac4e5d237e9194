import java.io.FileOutputStream;
import java.io.IOException;
import java.io.PrintStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Locale;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.Phaser;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.PulsarClientException;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.BackoffPolicy;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

/** A process of the soak test that uses Apache's V5 client. It takes the arguments of classic_client.py. */
public class V5Client {
    static final String TOPIC = "topic://public/default/soak";
    static final int KEYS = 16;
    static final Duration RECEIVE_TIMEOUT = Duration.ofMillis(200);

    static volatile boolean stopping;
    static PrintStream journal;

    public static void main(String[] arguments) throws Exception {
        String role = arguments[0], name = arguments[1];
        journal = new PrintStream(new FileOutputStream(arguments[4], true));
        journal.println(); // A killed process may have left half a line.
        PrintStream checkedLog = System.err;
        // The library logs an error for every lost connection, so its log is kept apart from the checked ones.
        System.setErr(new PrintStream(new FileOutputStream(arguments[4].replace(".journal", ".txt"), true)));
        System.setOut(System.err);
        Thread main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(main)));
        try {
            PulsarClient client = connect(arguments[2], Path.of(arguments[3]));
            switch (role) {
                case "v5-producer" -> produce(client, name, Double.parseDouble(arguments[5]));
                case "v5-stream" -> consumeStream(client, role, name, Double.parseDouble(arguments[5]));
                default -> consumeQueue(client, role, name);
            }
        } catch (Throwable error) {
            error.printStackTrace(checkedLog);
            Runtime.getRuntime().halt(1);
        }
        Runtime.getRuntime().halt(0);
    }

    static void stop(Thread main) {
        stopping = true;
        try {
            main.join();
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
        }
    }

    static PulsarClient connect(String url, Path tokenFile) throws IOException {
        var backoff = BackoffPolicy.exponential(Duration.ofMillis(100), Duration.ofSeconds(2));
        return PulsarClient.builder().serviceUrl(url)
            .authentication(AuthenticationFactory.token(Files.readString(tokenFile).trim()))
            .connectionPolicy(ConnectionPolicy.builder().connectionBackoff(backoff).build()).build();
    }

    static void produce(PulsarClient client, String name, double rate) throws Exception {
        var producer = retry(() -> client.newProducer(Schema.string()).topic(TOPIC)
            .sendTimeout(Duration.ZERO).blockIfQueueFull(true).create());
        var random = new Random();
        var unconfirmed = new Phaser(1);
        int[] numbers = new int[KEYS];
        while (!stopping) {
            int index = random.nextInt(KEYS), number = numbers[index]++;
            String key = name + "-" + index;
            unconfirmed.register();
            producer.async().newMessage().key(key).value(key + ":" + number).send().whenComplete((id, error) -> {
                if (error == null) {
                    record("sent", "[\"%s\", %d]".formatted(key, number));
                } else if (error instanceof PulsarClientException.TopicTerminatedException
                        || error instanceof PulsarClientException.AlreadyClosedException) { // Its segment was sealed.
                    record("failed", "[\"%s\", %d]".formatted(key, number));
                } else {
                    error.printStackTrace();
                    record("violation", "\"%s: %d failed with %s\"".formatted(key, number, error.getClass().getName()));
                }
                unconfirmed.arriveAndDeregister();
            });
            Thread.sleep((long) (1_000 / rate));
        }
        unconfirmed.arriveAndAwaitAdvance();
    }

    static void consumeStream(PulsarClient client, String subscription, String name, double rate) throws Exception {
        var consumer = retry(() -> client.newStreamConsumer(Schema.string()).topic(TOPIC)
            .subscriptionName(subscription).consumerName(name).subscribe());
        while (!stopping) {
            var message = consumer.receive(RECEIVE_TIMEOUT);
            if (message != null) {
                recordReceived(message);
                Thread.sleep((long) (1_000 / rate));
                consumer.acknowledgeCumulative(message.id());
            }
        }
    }

    static void consumeQueue(PulsarClient client, String subscription, String name) throws Exception {
        var consumer = retry(() -> client.newQueueConsumer(Schema.string()).topic(TOPIC)
            .subscriptionName(subscription).consumerName(name).subscribe());
        while (!stopping) {
            var message = consumer.receive(RECEIVE_TIMEOUT);
            if (message != null) {
                recordReceived(message);
                consumer.acknowledge(message.id());
            }
        }
    }

    /** Create a producer or consumer. The client itself retries only once that has succeeded. */
    static <T> T retry(Callable<T> create) throws Exception {
        while (!stopping) {
            try {
                return create.call();
            } catch (PulsarClientException error) {
                error.printStackTrace();
                Thread.sleep(500);
            }
        }
        return null;
    }

    static void recordReceived(Message<String> message) {
        String[] parts = message.value().split(":");
        record("received", "[\"%s\", %s]".formatted(parts[0], parts[1]));
    }

    /** Write an entry as journal.py does. On Linux, System.nanoTime is Python's monotonic clock. */
    static void record(String kind, String data) {
        journal.print(String.format(Locale.ROOT, "[%.6f, \"%s\", %s]\n", System.nanoTime() / 1e9, kind, data));
    }
}
