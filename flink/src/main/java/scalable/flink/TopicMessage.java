package scalable.flink;

import java.lang.reflect.Type;
import java.util.HashMap;
import java.util.Map;
import org.apache.flink.api.common.typeinfo.TypeInfo;
import org.apache.flink.api.common.typeinfo.TypeInfoFactory;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.typeutils.RowTypeInfo;
import org.apache.flink.types.Row;

/** A message and its place in the topic. Times are Unix milliseconds. */
@TypeInfo(TopicMessage.Factory.class)
public final class TopicMessage {
  static final RowTypeInfo ROW_TYPE =
      new RowTypeInfo(
          new TypeInformation<?>[] {
            Types.LONG, Types.LONG, Types.STRING, Types.PRIMITIVE_ARRAY(Types.BYTE),
            Types.MAP(Types.STRING, Types.STRING), Types.LONG, Types.LONG, Types.LONG, Types.LONG
          },
          new String[] {
            "segmentId", "offset", "key", "value",
            "properties", "sequence", "eventTimeMs", "publishedAtMs", "schemaVersion"
          });

  public long segmentId;
  public long offset;

  /** Null if the message has no key. */
  public String key;

  /** Null for a null value, which differs from an empty one. */
  public byte[] value;

  public Map<String, String> properties;

  /** The producer's sequence id, or -1. */
  public long sequence;

  /** 0 if the producer set none. */
  public long eventTimeMs;

  public long publishedAtMs;

  /** The version of the topic's schema that describes the value, or null. */
  public Long schemaVersion;

  /** Returns the timestamp that Flink gets by default: the event time, or else the publish time. */
  public long timestampMs() {
    return eventTimeMs != 0 ? eventTimeMs : publishedAtMs;
  }

  /** Returns whether the value is the ciphertext of a Pulsar producer. */
  public boolean isEncrypted() {
    return properties.containsKey("pulsar.encryption");
  }

  Row toRow() {
    return Row.of(
        segmentId, offset, key, value, properties, sequence, eventTimeMs, publishedAtMs, schemaVersion);
  }

  /** Describes the fields to Flink. Version 1.20 would otherwise serialize the properties with Kryo. */
  public static final class Factory extends TypeInfoFactory<TopicMessage> {
    @Override
    public TypeInformation<TopicMessage> createTypeInfo(Type type, Map<String, TypeInformation<?>> generics) {
      var fields = new HashMap<String, TypeInformation<?>>();
      for (String name : ROW_TYPE.getFieldNames()) {
        fields.put(name, ROW_TYPE.getTypeAt(name));
      }
      return Types.POJO(TopicMessage.class, fields);
    }
  }
}
