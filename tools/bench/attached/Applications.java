import java.time.Duration;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.FutureTask;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * Producers and consumers of Apache's V5 client. Arguments: service URL, subscription.
 *
 * <p>Each line of the input is a command. It is answered with "done" once it has taken effect.
 *
 * <ul>
 *   <li>{@code start TOPIC RATE} starts a queue consumer, and a producer of RATE messages a second.
 *   <li>{@code stop TOPIC} closes that consumer.
 *   <li>{@code send TOPIC RATE COUNT} sends COUNT messages with a producer of its own, and closes it.
 *   <li>{@code watch TOPIC RATE} starts a producer of the classic topic, which follows its migration.
 *   <li>{@code pause TOPIC} closes that producer, and adds its longest pause in milliseconds to the answer.
 * </ul>
 */
public class Applications {
    static final String VALUE = "x".repeat(100);
    static final Map<String, Thread> consumers = new ConcurrentHashMap<>();
    static PulsarClient client;
    static FutureTask<Double> longestPauseMs;
    static volatile boolean isWatching;

    public static void main(String[] arguments) throws Exception {
        client = PulsarClient.builder().serviceUrl(arguments[0]).build();

        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] words = input.nextLine().split(" ");
            String topic = "topic://" + words[1];
            String result = "";
            switch (words[0]) {
                case "start" -> {
                    consume(topic, arguments[1]);
                    toThread(() -> send(topic, Integer.parseInt(words[2]), Long.MAX_VALUE)).start();
                }
                case "stop" -> consumers.remove(topic).join();
                case "watch" -> watch("persistent://" + words[1], Integer.parseInt(words[2]));
                case "pause" -> {
                    isWatching = false;
                    result = " " + longestPauseMs.get();
                }
                default -> send(topic, Integer.parseInt(words[2]), Long.parseLong(words[3]));
            }
            System.out.println("done" + result);
        }
        System.exit(0);
    }

    static void consume(String topic, String subscription) throws Exception {
        var consumer = client.newQueueConsumer(Schema.string()).topic(topic).subscriptionName(subscription).subscribe();
        var thread = toThread(() -> {
            while (consumers.containsKey(topic)) {
                var message = consumer.receive(Duration.ofMillis(200));
                if (message != null) {
                    consumer.acknowledge(message.id());
                }
            }
            consumer.close();
            return null;
        });
        consumers.put(topic, thread);
        thread.start();
    }

    static Void send(String topic, int rate, long count) throws Exception {
        try (var producer = client.newProducer(Schema.string()).topic(topic).create()) {
            long startedMs = System.currentTimeMillis();
            for (long number = 0; number < count; number++) {
                producer.newMessage().key("key-" + number % 100).value(VALUE).send();
                Thread.sleep(Math.max(0, startedMs + (number + 1) * 1000 / rate - System.currentTimeMillis()));
            }
        }
        return null;
    }

    static void watch(String topic, int rate) throws Exception {
        var producer = client.newProducer(Schema.string()).topic(topic).create();
        for (int key = 0; key < 100; key++) {  // The first message to a partition opens its connection.
            producer.newMessage().key("key-" + key).value(VALUE).send();
        }

        isWatching = true;
        longestPauseMs = new FutureTask<>(() -> {
            long longestNs = 0;
            long receivedAtNs = System.nanoTime();
            for (long number = 0; isWatching; number++) {
                Thread.sleep(1000 / rate);
                producer.newMessage().key("key-" + number % 100).value(VALUE).send();
                longestNs = Math.max(longestNs, System.nanoTime() - receivedAtNs);
                receivedAtNs = System.nanoTime();
            }
            producer.close();
            return longestNs / 1e6;
        });
        new Thread(longestPauseMs).start();
    }

    static Thread toThread(Callable<Void> work) {
        return new Thread(() -> {
            try {
                work.call();
            } catch (Exception error) {
                error.printStackTrace();
                System.exit(1);
            }
        });
    }
}
