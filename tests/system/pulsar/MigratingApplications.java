import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.v5.schema.Schema;
import org.apache.pulsar.tls.TlsPolicy;

/**
 * The applications of topics that are being migrated: first with the classic client, then with the V5 client.
 *
 * <p>The arguments are the URL, a token and the CA's file. Each line of the input has a command and a topic,
 * and is answered with "done". A topic's name says if it has "avro" values, or "delayed" messages. Both clients
 * have their default settings.
 */
public class MigratingApplications {
    static final int KEYS = 20;
    static final int COUNT = 100;
    static final long DELAY_MS = 150_000;
    static final Map<String, Integer> sent = new HashMap<>();
    static org.apache.pulsar.client.api.PulsarClient classic;
    static PulsarClient client;

    public static class Order {
        public String text;
    }

    /** A value's text has its key, its number within the key, and the time at which it is due. */
    record Codec<T>(
        org.apache.pulsar.client.api.Schema<T> classicSchema, Schema<T> schema, Function<String, T> encode, Function<T, String> decode) {}

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        classic = org.apache.pulsar.client.api.PulsarClient.builder().serviceUrl(arguments[0]).tlsTrustCertsFilePath(arguments[2])
            .authentication(org.apache.pulsar.client.api.AuthenticationFactory.token(arguments[1])).build();
        client = PulsarClient.builder().serviceUrl(arguments[0]).authentication(AuthenticationFactory.token(arguments[1]))
            .tlsPolicy(TlsPolicy.pem(arguments[2], null, null)).build();

        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] words = input.nextLine().split(" ");
            run(words[0], words[1], findCodec(words[1]));
            System.out.println("done");
        }
        System.exit(0);
    }

    static Codec<?> findCodec(String topic) {
        if (!topic.contains("avro")) {
            return new Codec<>(org.apache.pulsar.client.api.Schema.STRING, Schema.string(), text -> text, text -> text);
        }
        return new Codec<>(org.apache.pulsar.client.api.Schema.AVRO(Order.class), Schema.avro(Order.class), text -> {
            var order = new Order();
            order.text = text;
            return order;
        }, order -> order.text);
    }

    static <T> void run(String command, String topic, Codec<T> codec) throws Exception {
        switch (command) {
            case "classic-send" -> sendClassic(topic, codec);
            case "classic-subscribe" -> receiveClassic(topic, codec, 0);
            case "classic-receive" -> receiveClassic(topic, codec, COUNT);
            case "send" -> send(topic, codec);
            case "stream" -> consumeStream(topic, codec, "stream", false);
            case "queue" -> consumeQueue(topic, codec);
            case "replay" -> consumeStream(topic, codec, "replay", true);
            default -> throw new IllegalArgumentException(command);
        }
    }

    static <T> void sendClassic(String topic, Codec<T> codec) throws Exception {
        try (var producer = classic.newProducer(codec.classicSchema).topic("persistent://" + topic).create()) {
            var receipts = new ArrayList<CompletableFuture<?>>();
            for (int index = 0; index < COUNT; index++) {
                long dueMs = topic.contains("delayed") && index % 2 == 0 ? System.currentTimeMillis() + DELAY_MS : 0;
                String text = next(topic, dueMs);
                var message = producer.newMessage().key(text.split(" ")[0]).value(codec.encode.apply(text));
                if (dueMs > 0) {
                    producer.flush();  // A delayed message would overtake an open batch.
                    message.deliverAt(dueMs);
                }
                receipts.add(message.sendAsync().thenRun(() -> report(topic, "sent", text)));
            }
            receipts.forEach(CompletableFuture::join);
        }
    }

    static <T> void receiveClassic(String topic, Codec<T> codec, int count) throws Exception {
        var types = Map.of("stream", SubscriptionType.Failover, "queue", SubscriptionType.Shared);
        for (var name : types.keySet()) {
            try (var consumer = classic.newConsumer(codec.classicSchema).topic("persistent://" + topic)
                    .subscriptionName(name).subscriptionType(types.get(name)).subscribe()) {
                for (int index = 0; index < count; index++) {
                    var message = consumer.receive(60, TimeUnit.SECONDS);
                    report(topic, name, codec.decode.apply(message.getValue()));
                    consumer.acknowledge(message);
                }
            }
        }
    }

    static <T> void send(String topic, Codec<T> codec) throws Exception {
        try (var producer = client.newProducer(codec.schema).topic("topic://" + topic).create()) {
            var receipts = new ArrayList<CompletableFuture<?>>();
            for (int index = 0; index < COUNT; index++) {
                String text = next(topic, 0);
                var message = producer.async().newMessage().key(text.split(" ")[0]).value(codec.encode.apply(text));
                receipts.add(message.send().thenRun(() -> report(topic, "sent", text)));
            }
            receipts.forEach(CompletableFuture::join);
        }
    }

    static <T> void consumeStream(String topic, Codec<T> codec, String name, boolean fromStart) throws Exception {
        var builder = client.newStreamConsumer(codec.schema).topic("topic://" + topic).subscriptionName(name);
        var consumer = (fromStart ? builder.subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST) : builder).subscribe();
        repeat(() -> {
            var message = consumer.receive(Duration.ofSeconds(1));
            if (message != null) {
                report(topic, name, codec.decode.apply(message.value()));
                consumer.acknowledgeCumulative(message.id());
            }
            return null;
        });
    }

    static <T> void consumeQueue(String topic, Codec<T> codec) throws Exception {
        var consumer = client.newQueueConsumer(codec.schema).topic("topic://" + topic).subscriptionName("queue").subscribe();
        repeat(() -> {
            var message = consumer.receive(Duration.ofSeconds(1));
            if (message != null) {
                String text = codec.decode.apply(message.value());
                // The broker checks delays once a second, and may deliver that much earlier.
                boolean isEarly = Long.parseLong(text.split(" ")[2]) > System.currentTimeMillis() + 2_000;
                report(topic, isEarly ? "early" : "queue", text);
                consumer.acknowledge(message.id());
            }
            return null;
        });
    }

    static String next(String topic, long dueMs) {
        int number = sent.merge(topic, 1, Integer::sum) - 1;
        return number % KEYS + " " + number / KEYS + " " + dueMs;
    }

    static void report(String topic, String event, String text) {
        System.out.println("event " + topic + " " + event + " " + text);
    }

    static void repeat(Callable<Void> work) {
        new Thread(() -> {
            try {
                while (true) {
                    work.call();
                }
            } catch (Exception error) {
                throw new IllegalStateException(error);
            }
        }).start();
    }
}
