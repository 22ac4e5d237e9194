package scalable.flink;

import static java.util.Objects.requireNonNull;
import static java.util.Objects.requireNonNullElse;

import java.net.URI;
import java.time.Duration;
import java.util.Arrays;
import org.apache.flink.api.common.eventtime.SerializableTimestampAssigner;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.types.Row;

/**
 * Configures a {@link ScalableSource}. The topic and the subscription are required.
 *
 * <p>A method throws {@link IllegalArgumentException} for an invalid value. The JobManager and the
 * TaskManagers read the files and the variables for tokens and TLS, so each of them needs those.
 */
public final class ScalableSourceBuilder {
  private final Options options = new Options();
  private boolean needsSubscription = true;

  ScalableSourceBuilder() {}

  /** Sets comma-separated node URLs. The default is SCALABLE_URL, then http://127.0.0.1:8080. */
  public ScalableSourceBuilder setUrl(String urls) {
    options.urls = Arrays.stream(urls.split(",", -1)).map(url -> url.strip().replaceAll("/+$", "")).toList();
    for (String url : options.urls) {
      require(
          url.matches("https?://[^\\s?#@]+") && URI.create(url).getHost() != null,
          "A node URL must look like http://host:8080 or https://host. Separate several with commas.");
    }
    return this;
  }

  /** Sets {@code tenant/namespace/name}, or a name in SCALABLE_NAMESPACE or else in public/default. */
  public ScalableSourceBuilder setTopic(String topic) {
    var namespace = requireNonNullElse(Options.orEnvironment(null, "SCALABLE_NAMESPACE"), "public/default");
    options.topic = topic.contains("/") ? topic.replaceFirst("^topic://", "") : namespace + "/" + topic;
    require(
        options.topic.matches("[^/]+/[^/]+/[^/]+"),
        "The topic '" + topic + "' is invalid. Use name or tenant/namespace/name.");
    return this;
  }

  /** Names the subscription that retains the job's unread messages. Use one name per job. */
  public ScalableSourceBuilder setSubscription(String name) {
    require(!name.isEmpty(), "The subscription must not be empty.");
    options.subscription = name;
    return this;
  }

  /** Reads without a subscription. Retention can then delete unread messages. */
  public ScalableSourceBuilder withoutSubscription() {
    needsSubscription = false;
    return this;
  }

  /** Sets the bearer token, which Flink stores with the job. The default is SCALABLE_TOKEN. */
  public ScalableSourceBuilder setToken(String token) {
    options.token = requireNonNull(token);
    return this;
  }

  /** Reads the token from a file before each request. The default is SCALABLE_TOKEN_FILE. */
  public ScalableSourceBuilder setTokenFile(String path) {
    options.tokenFile = requireNonNull(path);
    return this;
  }

  /** Trusts only the certificates in a PEM file. The default is SCALABLE_TLS_CA, then Java's trust store. */
  public ScalableSourceBuilder setTlsCa(String path) {
    options.tlsCaFile = requireNonNull(path);
    return this;
  }

  /** Sets the PEM files for mutual TLS. The defaults are SCALABLE_TLS_CERT and SCALABLE_TLS_KEY. */
  public ScalableSourceBuilder setTlsCertificate(String certificatePath, String pkcs8KeyPath) {
    options.tlsCertFile = requireNonNull(certificatePath);
    options.tlsKeyFile = requireNonNull(pkcs8KeyPath);
    return this;
  }

  /** Sets how long to keep trying while no node answers. The default is one minute. */
  public ScalableSourceBuilder setRetryTimeout(Duration timeout) {
    options.retryTimeout = notNegative(timeout, "retry timeout");
    return this;
  }

  /** Starts a job without state at the topic's end. By default, it starts at the earliest message. */
  public ScalableSourceBuilder startFromLatest() {
    options.startMs = Options.LATEST;
    return this;
  }

  /** Starts a job without state at the messages that were stored at or after a Unix time in milliseconds. */
  public ScalableSourceBuilder startFromTimestamp(long storedAtMs) {
    require(
        0 <= storedAtMs && storedAtMs <= System.currentTimeMillis(),
        "The starting timestamp must be in Unix milliseconds, and not in the future.");
    options.startMs = storedAtMs;
    return this;
  }

  /** With false, the job skips unread messages that were deleted, and logs a warning. */
  public ScalableSourceBuilder setFailOnDataLoss(boolean fail) {
    options.failOnDataLoss = fail;
    return this;
  }

  /**
   * Chooses each message's timestamp, for example from its value. The source merges the segments by it.
   *
   * <p>Use this with {@link #setMaxOutOfOrderness}. An assigner in a {@code WatermarkStrategy} runs only after
   * that merge, so one segment's backlog would make the messages of the others late.
   *
   * @param assigner gets a message and its {@link TopicMessage#timestampMs}, on another thread than the task's.
   *     It returns Unix milliseconds, or {@code NO_TIMESTAMP} for a message that must not move the watermark.
   */
  public ScalableSourceBuilder setTimestampAssigner(SerializableTimestampAssigner<TopicMessage> assigner) {
    options.timestampAssigner = requireNonNull(assigner);
    return this;
  }

  /**
   * Makes the source emit watermarks. Pass {@code WatermarkStrategy.noWatermarks()} to {@code fromSource}.
   *
   * @param bound how much older a message's timestamp can be than that of one which was sent earlier. For
   *     current events, it must also cover the time that they take to reach the server.
   */
  public ScalableSourceBuilder setMaxOutOfOrderness(Duration bound) {
    options.maxOutOfOrderness = notNegative(bound, "maximum out-of-orderness");
    return this;
  }

  /**
   * Sets how long a producer may take to store a message while it loads old events. Their timestamps move the
   * watermark up to that much later. The default is one minute, like the send timeout of the SDK's producer.
   */
  public ScalableSourceBuilder setMaxSendDelay(Duration delay) {
    options.maxSendDelay = notNegative(delay, "maximum send delay");
    return this;
  }

  /** Lets the job's other inputs move its watermark once the topic has had no message for this long. */
  public ScalableSourceBuilder setIdleTimeout(Duration timeout) {
    options.idleTimeout = notNegative(timeout, "idle timeout");
    return this;
  }

  /** Returns a source of whole messages. */
  public ScalableSource<TopicMessage> build() {
    return build(TypeInformation.of(TopicMessage.class), (message, output) -> output.collect(message));
  }

  /** Returns a source of values. The schema also gets null values. An encrypted value fails the job. */
  public <T> ScalableSource<T> build(DeserializationSchema<T> schema) {
    return build(schema.getProducedType(), new Converter.Values<>(schema));
  }

  /** Returns a source of rows with the fields of {@link TopicMessage}, for PyFlink. */
  public ScalableSource<Row> buildRows() {
    return build(TopicMessage.ROW_TYPE, (message, output) -> output.collect(message.toRow()));
  }

  private <T> ScalableSource<T> build(TypeInformation<T> type, Converter<T> converter) {
    require(options.topic != null, "The topic is missing. Call setTopic.");
    require(
        needsSubscription == (options.subscription != null),
        "Call either setSubscription, so that the server keeps unread messages, or withoutSubscription.");
    require(options.token == null || options.tokenFile == null, "Call either setToken or setTokenFile.");
    if (options.urls == null) {
      setUrl(requireNonNullElse(Options.orEnvironment(null, "SCALABLE_URL"), "http://127.0.0.1:8080"));
    }
    return new ScalableSource<>(options.copy(), type, converter);
  }

  private static Duration notNegative(Duration duration, String name) {
    require(!duration.isNegative(), "The " + name + " must not be negative.");
    return duration;
  }

  private static void require(boolean condition, String message) {
    if (!condition) {
      throw new IllegalArgumentException(message);
    }
  }
}
