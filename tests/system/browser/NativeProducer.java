import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.schema.Schema;

/** Sends keyed messages to a scalable topic until it is stopped. Arguments: service URL, topic. */
public class NativeProducer {
    public static void main(String[] arguments) throws Exception {
        var client = PulsarClient.builder().serviceUrl(arguments[0]).build();
        var producer = client.newProducer(Schema.string()).topic(arguments[1]).create();
        // This consumer never acknowledges, so the backlog grows.
        client.newStreamConsumer(Schema.string()).topic(arguments[1]).subscriptionName("billing").subscribe();
        for (long number = 0; ; number++) {
            producer.async().newMessage().key("key-" + number).value("value").send();
            Thread.sleep(20);
        }
    }
}
