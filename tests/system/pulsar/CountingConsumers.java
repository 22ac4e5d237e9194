import java.util.Scanner;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.auth.AuthenticationFactory;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * V5 stream consumers that acknowledge only after a fixed number of messages.
 *
 * <p>The arguments are the URL, a token, the topic and that number. Each line of input starts a consumer with that name.
 */
public class CountingConsumers {
    public static void main(String[] arguments) throws Exception {
        var client = PulsarClient.builder().serviceUrl(arguments[0])
            // With more I/O threads, client 5.0.1 can acknowledge a message before it is received.
            .connectionPolicy(ConnectionPolicy.builder().ioThreads(1).build())
            .authentication(AuthenticationFactory.token(arguments[1])).build();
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
            for (int received = 1; ; received++) {
                var message = consumer.receive();
                System.out.println("event " + name + " " + new String(message.value()));
                if (received % count == 0) {
                    System.out.println("event " + name + " acknowledged");
                    consumer.acknowledgeCumulative(message.id());
                }
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }
}
