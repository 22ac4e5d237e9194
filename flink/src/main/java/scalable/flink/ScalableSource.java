package scalable.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.util.List;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.api.connector.source.Source;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.api.java.typeutils.ResultTypeQueryable;
import org.apache.flink.core.io.SimpleVersionedSerializer;

/**
 * Reads a topic in parallel, with each key in order across splits and merges.
 *
 * <pre>{@code
 * var source = ScalableSource.builder().setTopic("orders").setSubscription("billing").build();
 * environment.fromSource(source, WatermarkStrategy.noWatermarks(), "orders");
 * }</pre>
 */
public final class ScalableSource<T> implements Source<T, Lane, Enumerator.State>, ResultTypeQueryable<T> {
  private static final long serialVersionUID = 1;

  private final Options options;
  private final TypeInformation<T> type;
  private final Converter<T> converter;

  ScalableSource(Options options, TypeInformation<T> type, Converter<T> converter) {
    this.options = options;
    this.type = type;
    this.converter = converter;
  }

  public static ScalableSourceBuilder builder() {
    return new ScalableSourceBuilder();
  }

  @Override
  public Boundedness getBoundedness() {
    return Boundedness.CONTINUOUS_UNBOUNDED;
  }

  @Override
  public TypeInformation<T> getProducedType() {
    return type;
  }

  @Override
  public SourceReader<T, Lane> createReader(SourceReaderContext context) throws Exception {
    converter.open(context);
    return new Reader<>(options, converter, context);
  }

  @Override
  public SplitEnumerator<Lane, Enumerator.State> createEnumerator(SplitEnumeratorContext<Lane> context) {
    return restoreEnumerator(context, new Enumerator.State(List.of(), List.of()));
  }

  @Override
  public SplitEnumerator<Lane, Enumerator.State> restoreEnumerator(
      SplitEnumeratorContext<Lane> context, Enumerator.State state) {
    return new Enumerator(options, context, state);
  }

  @Override
  public SimpleVersionedSerializer<Lane> getSplitSerializer() {
    return new JsonSerializer<>(Lane.class);
  }

  @Override
  public SimpleVersionedSerializer<Enumerator.State> getEnumeratorCheckpointSerializer() {
    return new JsonSerializer<>(Enumerator.State.class);
  }

  /** The names of the records' components are the format of savepoints. */
  private record JsonSerializer<S>(Class<S> type) implements SimpleVersionedSerializer<S> {
    @Override
    public int getVersion() {
      return 1;
    }

    @Override
    public byte[] serialize(S state) {
      return Http.JSON.toJson(state).getBytes(UTF_8);
    }

    @Override
    public S deserialize(int version, byte[] bytes) throws IOException {
      if (version != getVersion()) {
        throw new IOException("The source's state has version " + version + ". Upgrade the connector.");
      }
      return Http.JSON.fromJson(new String(bytes, UTF_8), type);
    }
  }
}
