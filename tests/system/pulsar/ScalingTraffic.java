import java.time.Duration;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;
import org.apache.pulsar.tls.TlsPolicy;

/**
 * A V5 producer, stream and queue subscriptions that are fast, slow or stopped, and a checkpoint consumer.
 *
 * <p>The arguments are the URL, a token, the CA's file and the topic. A number on a line of input sets the
 * messages per second. "finish" stops the producer, and lets all subscriptions catch up. "restart" closes
 * each stream consumer and subscribes again. The checkpoint consumer stays far behind until "catch up".
 */
public class ScalingTraffic {
    static final int KEYS = 200;
    static final Duration WAIT = Duration.ofSeconds(1);
    static String[] options;
    static volatile int rate = 1;
    static volatile boolean finishing;
    static volatile boolean catchingUp;
    static volatile int restarts;

    public static void main(String[] arguments) throws Exception {
        options = arguments;
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        for (String name : new String[] {"fast-stream", "slow-stream", "slow-queue"}) {
            consume(name);
        }
        try (var client = connect()) {
            client.newStreamConsumer(Schema.string()).topic(options[3]).subscriptionName("stopped-stream").subscribe().close();
            client.newQueueConsumer(Schema.string()).topic(options[3]).subscriptionName("stopped-queue").subscribe().close();
        }

        start(ScalingTraffic::readWithCheckpoints);
        start(ScalingTraffic::produce);
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String line = input.nextLine();
            if (line.equals("finish")) {
                finishing = true;
                consume("stopped-stream");
                consume("stopped-queue");
            } else if (line.equals("restart")) {
                restarts++;
            } else if (line.equals("catch up")) {
                catchingUp = true;
            } else {
                rate = Integer.parseInt(line);
            }
        }
        System.exit(0);
    }

    static PulsarClient connect() throws Exception {
        // With several I/O threads, a stream consumer can acknowledge messages that it has not received.
        return PulsarClient.builder().serviceUrl(options[0]).authentication(AuthenticationFactory.token(options[1]))
            .tlsPolicy(TlsPolicy.pem(options[2], null, null))
            .connectionPolicy(ConnectionPolicy.builder().ioThreads(1).build()).build();
    }

    /** A key has one message in flight and repeats it after an error, so its order in the topic is known. */
    static Void produce() throws Exception {
        var producer = connect().newProducer(Schema.string()).topic(options[3]).create();
        var confirmed = new int[KEYS];
        var sends = new CompletableFuture<?>[KEYS];
        for (int key = 0; !finishing; key = (key + 1) % KEYS) {
            Thread.sleep(1000 / rate);
            if (sends[key] != null && !sends[key].isDone()) {
                continue;
            }
            if (sends[key] != null && !sends[key].isCompletedExceptionally()) {
                System.out.println("event sent " + key + " " + confirmed[key]++);
            }
            sends[key] = producer.async().newMessage().key("key-" + key).value(key + " " + confirmed[key]).send();
        }
        return null;
    }

    static void consume(String name) throws Exception {
        if (name.endsWith("stream")) {
            var consumer = connect().newStreamConsumer(Schema.string()).topic(options[3]).subscriptionName(name).subscribe();
            start(() -> {
                for (int earlierRestarts = restarts; restarts == earlierRestarts; ) {
                    var message = consumer.receive(WAIT);
                    if (message != null) {
                        handle(name, message.value());
                        consumer.acknowledgeCumulative(message.id());
                    }
                }
                consumer.close();
                consume(name);
                return null;
            });
        } else {
            var consumer = connect().newQueueConsumer(Schema.string()).topic(options[3]).subscriptionName(name).subscribe();
            start(() -> {
                while (true) {
                    var message = consumer.receive(WAIT);
                    if (message != null) {
                        handle(name, message.value());
                        consumer.acknowledge(message.id());
                    }
                }
            });
        }
    }

    static Void readWithCheckpoints() throws Exception {
        var consumer = connect().newCheckpointConsumer(Schema.string()).topic(options[3]).startPosition(Checkpoint.earliest()).create();
        while (true) {
            var message = consumer.receive(WAIT);
            if (message != null) {
                System.out.println("event lagging-checkpoint " + message.value());
                Thread.sleep(catchingUp ? 0 : 1000);
            }
        }
    }

    static void handle(String name, String value) throws InterruptedException {
        if (name.startsWith("slow") && !finishing) {
            Thread.sleep(30);
        }
        System.out.println("event " + name + " " + value);
    }

    static void start(Callable<Void> work) {
        new Thread(() -> {
            try {
                work.call();
            } catch (Exception error) {
                throw new IllegalStateException(error);
            }
        }).start();
    }
}
