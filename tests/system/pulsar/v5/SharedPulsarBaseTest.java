package org.apache.pulsar.broker.service;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import org.apache.pulsar.broker.PulsarService;
import org.apache.pulsar.broker.ServiceConfiguration;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.ScalableTopics;
import org.apache.pulsar.client.api.AuthenticationFactory;
import org.apache.pulsar.client.api.PulsarClient;
import org.testng.SkipException;
import org.testng.annotations.AfterClass;
import org.testng.annotations.BeforeClass;
import org.testng.annotations.BeforeMethod;

/**
 * Replaces the base class of Apache's tests, which starts a broker, with one that uses a running node.
 *
 * <p>It must come before Apache's tests on the class path.
 */
public abstract class SharedPulsarBaseTest {
    private static final PulsarAdmin ADMIN = connectAdmin("ADMIN_TOKEN");
    private static final PulsarAdmin SYSTEM = connectAdmin("SYSTEM_TOKEN");

    protected PulsarAdmin admin = adapt();
    protected PulsarClient pulsarClient;
    private String namespace;

    @BeforeClass(alwaysRun = true)
    public void connect() throws Exception {
        pulsarClient = newPulsarClient();
    }

    @AfterClass(alwaysRun = true)
    public void disconnect() throws Exception {
        pulsarClient.close();
    }

    @BeforeMethod(alwaysRun = true)
    public void prepare() throws Exception {
        namespace = createNewNamespace();
    }

    protected String getBrokerServiceUrl() {
        return System.getenv("SERVICE_URL");
    }

    protected String getWebServiceUrl() {
        return System.getenv("ADMIN_URL");
    }

    protected String getNamespace() {
        return namespace;
    }

    protected String createNewNamespace() throws Exception {
        String name = "public/test-" + UUID.randomUUID();
        ADMIN.namespaces().createNamespace(name);
        ADMIN.namespaces().setDeduplicationStatus(name, true);
        return name;
    }

    protected String newTopicName() {
        return "persistent://" + namespace + "/" + UUID.randomUUID();
    }

    protected PulsarClient newPulsarClient() throws Exception {
        return PulsarClient.builder().serviceUrl(getBrokerServiceUrl()).build();
    }

    protected PulsarService getPulsar() {
        throw needsBroker();
    }

    protected ServiceConfiguration getConfig() {
        throw needsBroker();
    }

    protected Optional<Topic> getTopicReference(String name) {
        throw needsBroker();
    }

    protected CompletableFuture<Optional<Topic>> getTopicIfExists(String name) {
        throw needsBroker();
    }

    static SkipException needsBroker() {
        return new SkipException("The test inspects the objects inside Apache's broker.");
    }

    private static PulsarAdmin connectAdmin(String tokenVariable) {
        try {
            return PulsarAdmin.builder()
                .serviceHttpUrl(System.getenv("ADMIN_URL"))
                .authentication(AuthenticationFactory.token(System.getenv(tokenVariable)))
                .build();
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
    }

    /** Return an admin client that deletes segments with the system role. */
    private static PulsarAdmin adapt() {
        ScalableTopics topics = proxy(ScalableTopics.class, (self, method, arguments) -> {
            PulsarAdmin caller = method.getName().equals("deleteSegment") ? SYSTEM : ADMIN;
            return method.invoke(caller.scalableTopics(), arguments);
        });
        return proxy(PulsarAdmin.class, (self, method, arguments) ->
            method.getName().equals("scalableTopics") ? topics : method.invoke(ADMIN, arguments));
    }

    private static <T> T proxy(Class<T> type, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, (self, method, arguments) -> {
            try {
                return handler.invoke(self, method, arguments);
            } catch (InvocationTargetException error) {
                throw error.getCause();
            }
        }));
    }
}

class SharedPulsarCluster {
    public static SharedPulsarCluster get() {
        throw SharedPulsarBaseTest.needsBroker();
    }
}
