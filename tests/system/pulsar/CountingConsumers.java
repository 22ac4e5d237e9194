import java.time.Duration;
import java.util.Scanner;
import org.apache.pulsar.client.api.v5.MessageId;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * V5 stream consumers that acknowledge after a fixed number of messages, or when no more arrive.
 *
 * <p>The arguments are the URL, a token, the topic, that number and optionally the number of I/O threads.
 * Each line of input starts a consumer with that name.
 */
public class CountingConsumers {
    public static void main(String[] arguments) throws Exception {
        var builder = PulsarClient.builder().serviceUrl(arguments[0]).authentication(AuthenticationFactory.token(arguments[1]));
        if (arguments.length > 4) {
            builder.connectionPolicy(ConnectionPolicy.builder().ioThreads(Integer.parseInt(arguments[4])).build());
        }
        var client = builder.build();
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String name = input.nextLine();
            new Thread(() -> consume(client, arguments[2], name, Integer.parseInt(arguments[3]))).start();
        }
        System.exit(0);
    }

    static void consume(PulsarClient client, String topic, String name, int count) {
        try {
            var consumer = client.newStreamConsumer(Schema.bytes()).topic(topic)
                .subscriptionName("s").consumerName(name).subscribe();
            MessageId last = null;
            for (int held = 0; ; ) {
                var message = consumer.receive(Duration.ofSeconds(1));
                if (message != null) {
                    System.out.println("event " + name + " " + new String(message.value()));
                    last = message.id();
                    held++;
                }
                if (held == count || (held > 0 && message == null)) {
                    System.out.println("event " + name + " acknowledged");
                    consumer.acknowledgeCumulative(last);
                    held = 0;
                }
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }
}
