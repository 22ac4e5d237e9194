package scalable.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.JsonParseException;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Sends one thread's requests, with retries and failover. All of them are safe to repeat. */
final class Http {
  static final Gson JSON = new Gson();
  private static final Logger LOG = LoggerFactory.getLogger(Http.class);
  private static final Duration HEADERS_TIMEOUT = Duration.ofSeconds(10);
  private static final long RESPONSE_TIMEOUT_SECONDS = 60;
  private static final long MIN_BACKOFF_MS = 100;
  private static final long MAX_BACKOFF_MS = 5_000;

  private record ErrorBody(String code, String reason, String hint) {}

  private final Options options;
  private HttpClient client;
  private int node;

  /** Different values of {@code firstNode} spread the readers over the nodes. */
  Http(Options options, int firstNode) {
    this.options = options;
    this.node = firstNode % options.urls.size();
  }

  <T> T get(String path, Class<T> type) throws InterruptedException {
    return JSON.fromJson(new String(send("GET", path, null).body(), UTF_8), type);
  }

  <T> T post(String path, Object body, Class<T> type) throws InterruptedException {
    return JSON.fromJson(new String(send("POST", path, body).body(), UTF_8), type);
  }

  HttpResponse<byte[]> send(String method, String path, Object body) throws InterruptedException {
    long startedNanos = System.nanoTime();
    int failures = 0;
    for (long backoffMs = MIN_BACKOFF_MS; ; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
      String url = options.urls.get(node);
      try {
        // If every node was too slow, they are busy, and giving up as early again would only add work.
        var timeout = HEADERS_TIMEOUT.multipliedBy(1 + failures / options.urls.size());
        var response = sendOnce(method, url + path, body, timeout);
        int status = response.statusCode();
        if (status < 300) {
          return response;
        } else if (status == 429) { // A rate limit slows the job down, however long the wait is.
          LOG.warn("Waiting to read {}: {}", options.topic, toError(response).getMessage());
          startedNanos = System.nanoTime();
        } else if (status < 500) {
          throw toError(response);
        } else {
          throw new IOException(toError(response).getMessage());
        }
      } catch (IOException error) {
        String problem = "The request to %s failed (%s).".formatted(url, error.getMessage());
        boolean isOverdue = System.nanoTime() - startedNanos >= options.retryTimeout.toNanos();
        if (++failures >= options.urls.size() && isOverdue) {
          throw new ScalableException("connection_lost", problem + " Check the URL and the nodes.", error);
        }
        LOG.warn("{} Trying again.", problem);
        node = (node + 1) % options.urls.size();
      }
      Thread.sleep(backoffMs);
    }
  }

  private HttpResponse<byte[]> sendOnce(String method, String url, Object body, Duration timeout)
      throws IOException, InterruptedException {
    if (client == null) { // The constructor can run on a thread of Flink that must not block.
      var builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1);
      client = builder.sslContext(Tls.context(options)).build();
    }
    var request = HttpRequest.newBuilder(URI.create(url)).timeout(timeout);
    if (body != null) {
      request.method(method, BodyPublishers.ofString(JSON.toJson(body)));
      request.header("Content-Type", "application/json");
    }
    String token = token();
    if (!token.isEmpty()) {
      request.header("Authorization", "Bearer " + token);
    }
    var response = client.sendAsync(request.build(), HttpResponse.BodyHandlers.ofByteArray());
    try {
      return response.get(RESPONSE_TIMEOUT_SECONDS, TimeUnit.SECONDS);
    } catch (ExecutionException error) {
      throw new IOException(error.getCause());
    } catch (TimeoutException error) {
      throw new IOException(error);
    } finally {
      response.cancel(true);
    }
  }

  private String token() {
    String token = options.tokenFile == null ? Options.orEnvironment(options.token, "SCALABLE_TOKEN") : null;
    if (token == null) {
      String path = Options.orEnvironment(options.tokenFile, "SCALABLE_TOKEN_FILE");
      try {
        token = path == null ? "" : Files.readString(Path.of(path)).strip();
      } catch (IOException error) {
        throw new ScalableException(
            "unauthenticated",
            "Cannot read the token file " + path + ". The JobManager and every TaskManager need it.",
            error);
      }
    }
    if (!token.matches("[!-~]*")) { // Java's own error would put the token in the log.
      throw new ScalableException("unauthenticated", "The token must be printable ASCII without spaces.");
    }
    return token;
  }

  private static ScalableException toError(HttpResponse<byte[]> response) {
    String foreign = "%s answered HTTP %d without an error code.".formatted(response.uri(), response.statusCode());
    try {
      var body = JSON.fromJson(new String(response.body(), UTF_8), ErrorBody.class);
      return body == null || body.code == null
          ? new ScalableException("connection_lost", foreign)
          : new ScalableException(body.code, body.reason + " " + body.hint);
    } catch (JsonParseException error) {
      return new ScalableException("connection_lost", foreign, error);
    }
  }
}
