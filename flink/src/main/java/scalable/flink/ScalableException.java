package scalable.flink;

import java.util.Set;
import org.apache.flink.runtime.execution.SuppressRestartsException;

/** A failure of the source. Its message starts with a stable code, and says what to do. */
public final class ScalableException extends RuntimeException {
  private static final long serialVersionUID = 1;
  private static final Set<String> PERMANENT =
      Set.of("data_loss", "database_rolled_back", "topic_deleted", "topic_not_found");

  private final String code;

  ScalableException(String code, String message) {
    this(code, message, null);
  }

  ScalableException(String code, String message, Throwable cause) {
    super(code + ": " + message, cause);
    this.code = code;
  }

  /** Returns one of the server's error codes, {@code data_loss} or {@code connection_lost}. */
  public String getCode() {
    return code;
  }

  /** Returns what to throw at Flink, which by default would restart a hopeless job for ever. */
  static RuntimeException toJobFailure(Throwable error) {
    if (error instanceof ScalableException known) {
      return PERMANENT.contains(known.code) ? new SuppressRestartsException(known) : known;
    }
    return new IllegalStateException("The topic source failed.", error);
  }
}
