package scalable.flink;

import java.io.Serializable;
import java.time.Duration;
import java.util.List;
import org.apache.flink.api.common.eventtime.SerializableTimestampAssigner;

/** What {@link ScalableSourceBuilder} has collected. An option without a value is null. */
final class Options implements Serializable, Cloneable {
  private static final long serialVersionUID = 1;
  static final long EARLIEST = -2;
  static final long LATEST = -1;

  List<String> urls;
  String topic;
  String token;
  String tokenFile;
  String tlsCaFile;
  String tlsCertFile;
  String tlsKeyFile;
  Duration retryTimeout = Duration.ofSeconds(60);
  String subscription;
  long startMs = EARLIEST;
  boolean failOnDataLoss = true;
  SerializableTimestampAssigner<TopicMessage> timestampAssigner;
  Duration maxOutOfOrderness;
  Duration maxSendDelay = Duration.ofSeconds(60); // The default send timeout of the SDK's producer.
  Duration idleTimeout;

  Options copy() {
    try {
      return (Options) clone();
    } catch (CloneNotSupportedException impossible) {
      throw new AssertionError(impossible);
    }
  }

  /** Returns the value, or else this process's environment variable, or else null. */
  static String orEnvironment(String value, String variable) {
    String found = value != null ? value : System.getenv(variable);
    return found == null || found.isEmpty() ? null : found;
  }
}
