package scalable.flink;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Collections.emptyMap;

import com.github.luben.zstd.Zstd;
import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.zip.CRC32C;

/** Decodes one record batch. docs/reference/batch-format.md explains the offsets. */
final class BatchDecoder {
  private static final int MAX_RECORDS = 65_535;
  private static final int MAX_UNCOMPRESSED_BYTES = 32 << 20;
  private static final int INDEX_ENTRY_BYTES = 20;

  private final ByteBuffer index;
  private final boolean isCompressed;
  private final boolean isKeyed;
  private final long firstSequence;
  private final long publishedAtMs;
  private final long schemaVersion;
  private final TopicMessage[] messages;

  /** Returns the messages in the order of their offsets. */
  static List<TopicMessage> decode(long segmentId, long baseOffset, ByteBuffer batch) {
    try {
      var messages = new BatchDecoder(batch).readBlocks(batch);
      for (int position = 0; position < messages.length; position++) {
        require(messages[position] != null, "a record is missing");
        messages[position].segmentId = segmentId;
        messages[position].offset = baseOffset + position;
      }
      return Arrays.asList(messages);
    } catch (RuntimeException error) {
      throw new ScalableException(
          "batch_invalid",
          "Cannot decode the batch at offset %d of segment %d: %s. An operator can skip a corrupt batch."
              .formatted(baseOffset, segmentId, error.getMessage()),
          error);
    }
  }

  /** Reads the header, and leaves the buffer at the first sub-block. */
  private BatchDecoder(ByteBuffer batch) {
    require(batch.get(0) == 'S' && batch.get(1) == 'B', "it does not start with the magic bytes SB");
    int version = batch.get(2);
    require(1 <= version && version <= 3, "its version is unknown, so this connector may be too old");
    index = take(batch.position(version == 1 ? 44 : 52), INDEX_ENTRY_BYTES * batch.getChar(6));
    schemaVersion = version == 3 ? batch.getLong() : -1;
    if (version == 3) {
      take(batch, batch.getChar()); // The producer's name.
    }
    requireChecksum(batch.slice(0, batch.position()), batch.getInt());
    isCompressed = flag(batch.get(3));
    isKeyed = !flag(batch.get(4));
    require(batch.getInt(8) <= MAX_RECORDS, "it has too many records");
    messages = new TopicMessage[batch.getInt(8)];
    firstSequence = batch.getLong(16);
    publishedAtMs = batch.getLong(32);
  }

  private TopicMessage[] readBlocks(ByteBuffer batch) {
    long totalBytes = 0;
    while (index.hasRemaining()) {
      var entry = take(index, INDEX_ENTRY_BYTES);
      var block = take(batch, entry.getInt(8));
      requireChecksum(block.slice(), entry.getInt(16));
      totalBytes += Integer.toUnsignedLong(entry.getInt(12));
      require(totalBytes <= MAX_UNCOMPRESSED_BYTES, "it is too large");
      if (isCompressed) {
        block = ByteBuffer.wrap(Zstd.decompress(bytes(block, block.remaining()), entry.getInt(12)));
      }
      readBlock(block, entry.getInt(4));
    }
    return messages;
  }

  private void readBlock(ByteBuffer block, int count) {
    boolean hasProperties = flag(block.get());
    var positions = take(block, 2 * count);
    var eventTimes = take(block, 8 * count);
    var valueLengths = take(block, 4 * count);
    var deltas = take(block, firstSequence == -1 ? 0 : 4 * count);
    var keyLengths = take(block, isKeyed ? 2 * count : 0);
    var propertyLengths = take(block, hasProperties ? 4 * count : 0);
    var members = new TopicMessage[count];
    Arrays.setAll(members, each -> new TopicMessage());
    for (var message : members) {
      messages[positions.getChar()] = message;
      message.eventTimeMs = eventTimes.getLong();
      message.publishedAtMs = publishedAtMs;
      message.schemaVersion = schemaVersion == -1 ? null : schemaVersion;
      message.sequence = firstSequence == -1 ? -1 : firstSequence + Integer.toUnsignedLong(deltas.getInt());
      message.key = isKeyed ? text(block, keyLengths.getChar()) : null;
    }
    for (var message : members) {
      int length = valueLengths.getInt();
      message.value = length == -1 ? null : bytes(block, length);
    }
    for (var message : members) {
      message.properties = hasProperties ? properties(take(block, propertyLengths.getInt())) : emptyMap();
    }
    require(!block.hasRemaining(), "a sub-block is longer than its declared lengths");
  }

  private static Map<String, String> properties(ByteBuffer packed) {
    var properties = new HashMap<String, String>();
    while (packed.hasRemaining()) {
      properties.put(text(packed, packed.getChar()), text(packed, packed.getChar()));
    }
    return properties;
  }

  /** Returns a view of the buffer's next bytes, and skips them. */
  static ByteBuffer take(ByteBuffer buffer, int length) {
    var part = buffer.slice(buffer.position(), length);
    buffer.position(buffer.position() + length);
    return part;
  }

  private static byte[] bytes(ByteBuffer buffer, int length) {
    require(length <= buffer.remaining(), "a sub-block is shorter than its declared lengths");
    var bytes = new byte[length];
    buffer.get(bytes);
    return bytes;
  }

  private static String text(ByteBuffer buffer, int length) {
    return new String(bytes(buffer, length), UTF_8);
  }

  private static boolean flag(byte value) {
    require(value == 0 || value == 1, "its codec, mode or flags are unknown");
    return value == 1;
  }

  private static void requireChecksum(ByteBuffer data, int expected) {
    var checksum = new CRC32C();
    checksum.update(data);
    require((int) checksum.getValue() == expected, "a checksum does not match");
  }

  private static void require(boolean condition, String problem) {
    if (!condition) {
      throw new IllegalArgumentException(problem);
    }
  }
}
