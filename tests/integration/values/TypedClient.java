import com.google.protobuf.Api;
import java.util.concurrent.TimeUnit;
import org.apache.avro.reflect.AvroDefault;
import org.apache.pulsar.client.api.*;
import org.apache.pulsar.common.schema.KeyValue;
import org.apache.pulsar.common.schema.KeyValueEncodingType;

/** Reads an Avro and a Protobuf value, and sends those and key-value pairs. Arguments: service URL, token. */
public class TypedClient {
    public static class Bill {
        @AvroDefault("0") public int price = 3;
        @AvroDefault("0") public int tip = 4;
    }

    public static void main(String[] arguments) throws Exception {
        var builder = PulsarClient.builder().serviceUrl(arguments[0]);
        try (var client = builder.authentication(AuthenticationFactory.token(arguments[1])).build()) {
            var bills = Schema.AVRO(Bill.class);
            var apis = Schema.PROTOBUF_NATIVE(Api.class);
            var bill = read(client, bills, "orders");
            System.out.printf("read %d %d %s %s%n", bill.price, bill.tip, read(client, apis, "apis").getName(),
                    read(client, Schema.AUTO_CONSUME(), "apis").getField("name"));
            client.newProducer(bills).topic("orders").create().newMessage().key("k").value(new Bill()).send();
            var api = Api.newBuilder().setName("java").build();
            client.newProducer(apis).topic("apis").create().newMessage().key("k").value(api).send();
            for (var encoding : KeyValueEncodingType.values()) {
                var pairs = Schema.KeyValue(Schema.STRING, bills, encoding);
                client.newProducer(pairs).topic(encoding.name()).create().send(new KeyValue<>("ada", new Bill()));
            }
        }
    }

    static <T> T read(PulsarClient client, Schema<T> schema, String topic) throws Exception {
        var reader = client.newReader(schema).topic(topic).startMessageId(MessageId.earliest).create();
        return reader.readNext(60, TimeUnit.SECONDS).getValue();
    }
}
