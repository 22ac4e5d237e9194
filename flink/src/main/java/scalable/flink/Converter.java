package scalable.flink;

import java.io.IOException;
import java.io.Serializable;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.metrics.MetricGroup;
import org.apache.flink.util.Collector;
import org.apache.flink.util.UserCodeClassLoader;

/** Turns a message into the job's records. */
interface Converter<T> extends Serializable {
  default void open(SourceReaderContext context) throws Exception {}

  void convert(TopicMessage message, Collector<T> output) throws IOException;

  record Values<T>(DeserializationSchema<T> schema) implements Converter<T> {
    @Override
    public void open(SourceReaderContext context) throws Exception {
      schema.open(
          new DeserializationSchema.InitializationContext() {
            @Override
            public MetricGroup getMetricGroup() {
              return context.metricGroup().addGroup("deserializer");
            }

            @Override
            public UserCodeClassLoader getUserCodeClassLoader() {
              return context.getUserCodeClassLoader();
            }
          });
    }

    @Override
    public void convert(TopicMessage message, Collector<T> output) throws IOException {
      try {
        if (message.isEncrypted()) {
          throw new IOException("The value is encrypted.");
        }
        schema.deserialize(message.value, output);
      } catch (IOException | RuntimeException error) {
        throw new IOException(
            "Cannot deserialize offset %d of segment %d. To handle such messages, use build() without a schema."
                .formatted(message.offset, message.segmentId),
            error);
      }
    }
  }
}
