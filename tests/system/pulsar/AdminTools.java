import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.lang.reflect.Method;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Properties;
import org.apache.pulsar.admin.cli.PulsarAdminTool;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.client.impl.auth.AuthenticationToken;
import org.apache.pulsar.common.policies.data.AutoScalePolicyOverride;
import org.apache.pulsar.common.policies.data.Policies;
import org.apache.pulsar.common.policies.data.ScalableSubscriptionType;
import org.apache.pulsar.common.util.ObjectMapperFactory;

/**
 * Calls a node with Apache's admin client, then with pulsar-admin, and prints the results as one JSON line.
 *
 * <p>Arguments: URL, token, topic, and one argument per pulsar-admin command.
 */
public class AdminTools {
    private static final Map<String, Object> RESULTS = new LinkedHashMap<>();

    public static void main(String[] arguments) {
        PrintStream output = System.out;
        try {
            useClient(arguments[0], arguments[1], arguments[2]);
            useCli(arguments[0], arguments[1], Arrays.copyOfRange(arguments, 3, arguments.length));
            output.println(ObjectMapperFactory.create().writeValueAsString(RESULTS));
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0); // The CLI leaves threads running.
    }

    private static void useClient(String url, String token, String topic) throws Exception {
        var builder = PulsarAdmin.builder().serviceHttpUrl(url).authentication(new AuthenticationToken(token));
        try (PulsarAdmin admin = builder.build()) {
            var topics = admin.scalableTopics();
            topics.setAutoScalePolicy(topic, AutoScalePolicyOverride.builder().maxSegments(9).build());
            topics.createSubscription(topic, "idle", ScalableSubscriptionType.QUEUE);
            RESULTS.put("getStats", topics.getStats(topic));
            RESULTS.put("getSegmentStats", topics.getSegmentStats(topic, 0));
            topics.deleteSubscription(topic, "idle");
            admin.namespaces().createNamespace("public/plain");
            admin.namespaces().createNamespace("public/bundled", 8);
            Policies encrypted = new Policies();
            encrypted.encryption_required = true;
            try {
                admin.namespaces().createNamespace("public/encrypted", encrypted);
            } catch (PulsarAdminException error) {
                RESULTS.put("createNamespace", error.getMessage());
            }
            RESULTS.put("getNamespaces", admin.namespaces().getNamespaces("public"));
        }
    }

    private static void useCli(String url, String token, String[] commands) throws Exception {
        ByteArrayOutputStream captured = new ByteArrayOutputStream();
        System.setOut(new PrintStream(captured, true));
        Properties properties = new Properties();
        properties.put("webServiceUrl", url);
        properties.put("authPlugin", AuthenticationToken.class.getName());
        properties.put("authParams", "token:" + token);
        PulsarAdminTool tool = new PulsarAdminTool(properties);
        // The public entry point ends the JVM after one command.
        Method run = PulsarAdminTool.class.getDeclaredMethod("run", String[].class);
        run.setAccessible(true);
        for (String command : commands) {
            captured.reset();
            if (!(Boolean) run.invoke(tool, (Object) command.split(" "))) {
                throw new IllegalStateException(command + " failed: " + captured);
            }
            RESULTS.put(command, captured.toString().strip());
        }
    }
}
