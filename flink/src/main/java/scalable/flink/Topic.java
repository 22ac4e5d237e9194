package scalable.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.Serializable;
import java.net.URLEncoder;
import java.net.http.HttpResponse;
import java.nio.ByteBuffer;
import java.util.ArrayDeque;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.SortedMap;
import java.util.TreeMap;

/** The REST endpoints of a topic, for one thread. */
final class Topic {
  record HashRange(int start, int end) {
    boolean overlaps(HashRange other) {
      return start <= other.end && other.start <= end;
    }
  }

  record Checkpoint(long incarnation, long timeline, Map<Long, Long> positions) implements Serializable {}

  record Extent(long startOffset, long stableOffset, long endOffset, String state, List<Long> parentIds) {}

  record Segment(long id, HashRange range, Extent extent) {
    boolean isSealed() {
      return extent.state.equals("SEALED");
    }
  }

  /** The topic's segments at one moment, apart from the {@code finished} ones, which all still exist. */
  record Snapshot(long incarnation, long timeline, Map<Long, Segment> segments, Finished finished) {
    boolean retains(long segmentId) {
      return segments.containsKey(segmentId) || finished.segments().containsKey(segmentId);
    }

    Checkpoint at(Map<Long, Long> positions) {
      return new Checkpoint(incarnation, timeline, positions);
    }
  }

  record StoredBatch(long baseOffset, long storedAtMs, ByteBuffer bytes) {}

  record Page(Queue<StoredBatch> batches, long startOffset, long nextOffset, long timeline) {}

  /** {@code storedAtMs} is null if no message is unread. */
  record OldestUnread(Long storedAtMs, long nowMs, boolean producersClosed) {}

  record Pruned(long segmentId, HashRange hashRange, long endOffset) {}

  private record PrunedPage(List<Pruned> segments, Long nextOffset) {}

  private record Positions(long incarnation, long timeline, int segmentCount, Map<Long, Extent> segments) {}

  private record LayoutEntry(HashRange hashRange) {}

  private record Layout(Map<Long, LayoutEntry> segments) {}

  private final String name;
  private final String path;
  private final Http http;
  private Layout layout = new Layout(Map.of());
  private long layoutTimeline;

  Topic(Options options, int firstNode) {
    name = options.topic;
    path = "/admin/v2/scalable/" + encode(name).replace("%2F", "/");
    http = new Http(options, firstNode);
  }

  /** Leaves out the finished segments, unless one of them was pruned or their ids may mean other segments. */
  Snapshot snapshot(Finished finished) throws InterruptedException {
    var found = fetchPositions(finished);
    // A restored database can give a segment's id to another range.
    while (found.timeline != layoutTimeline || !layout.segments.keySet().containsAll(found.segments.keySet())) {
      layout = http.get(path, Layout.class);
      layoutTimeline = found.timeline;
      found = fetchPositions(finished);
    }
    var segments = new HashMap<Long, Segment>();
    found.segments.forEach(
        (id, extent) -> segments.put(id, new Segment(id, layout.segments.get(id).hashRange, extent)));
    segments.keySet().removeIf(finished.segments()::containsKey);
    boolean isIntact =
        found.incarnation == finished.incarnation()
            && found.timeline == finished.timeline()
            && found.segmentCount == segments.size() + finished.segments().size();
    return isIntact || finished == Finished.NONE
        ? new Snapshot(found.incarnation, found.timeline, segments, finished)
        : snapshot(Finished.NONE);
  }

  private Positions fetchPositions(Finished finished) throws InterruptedException {
    String query = finished == Finished.NONE ? "" : "?finished=" + finished.idRanges();
    return http.get(path + "/positions" + query, Positions.class);
  }

  /** Throws unless the offsets of the checkpoints still refer to the same messages. */
  void verify(Collection<Checkpoint> checkpoints, Snapshot snapshot) throws InterruptedException {
    for (var checkpoint : Set.copyOf(checkpoints)) {
      if (checkpoint.incarnation != snapshot.incarnation) {
        throw new ScalableException(
            "topic_deleted",
            name + " was deleted and recreated, or the job's state is from another topic."
                + " Start without that state, or give the source another uid.");
      }
      if (checkpoint.timeline != snapshot.timeline) {
        http.send("POST", path + "/verifyCheckpoint", checkpoint);
      }
    }
  }

  Checkpoint checkpointAt(long storedAtMs) throws InterruptedException {
    return http.get(path + "/checkpointAt?timestamp=" + storedAtMs, Checkpoint.class);
  }

  /** Finds the oldest message that was stored after a snapshot. */
  OldestUnread findOldestAfter(Snapshot snapshot) throws InterruptedException {
    var ends = new HashMap<Long, Long>();
    for (var segments : List.of(snapshot.finished.segments(), snapshot.segments)) {
      segments.forEach((id, segment) -> ends.put(id, segment.extent.endOffset));
    }
    return http.post(path + "/oldestUnread", snapshot.at(ends), OldestUnread.class);
  }

  Page read(long incarnation, long segmentId, long offset, int maxBytes) throws InterruptedException {
    String query = "?incarnation=" + incarnation + "&offset=" + offset + "&maxBytes=" + maxBytes;
    String target = path + "/segments/" + segmentId + "/batches" + query;
    return toPage(http.send("GET", target + "&storageTimes=true", null));
  }

  /** See "Batches" in docs/reference/rest.md. */
  private static Page toPage(HttpResponse<byte[]> response) {
    var batches = new ArrayDeque<StoredBatch>();
    for (var body = ByteBuffer.wrap(response.body()); body.hasRemaining(); ) {
      long storedAtMs = body.getLong();
      batches.add(new StoredBatch(body.getLong(), storedAtMs, BatchDecoder.take(body, body.getInt())));
    }
    var headers = response.headers();
    return new Page(
        batches,
        headers.firstValueAsLong("X-Scalable-Start-Offset").orElseThrow(),
        headers.firstValueAsLong("X-Scalable-Next-Offset").orElseThrow(),
        headers.firstValueAsLong("X-Scalable-Timeline").orElseThrow());
  }

  /** Returns at least these segments and those pruned after them, as far as the server remembers. */
  SortedMap<Long, Pruned> prunedSince(Set<Long> segmentIds) throws InterruptedException {
    var history = new TreeMap<Long, Pruned>();
    for (Long offset = 0L; offset != null && !history.keySet().containsAll(segmentIds); ) {
      var page = http.get(path + "/prunedSegments?offset=" + offset, PrunedPage.class);
      page.segments.forEach(segment -> history.put(segment.segmentId, segment));
      offset = page.nextOffset;
    }
    return history;
  }

  void hold(String subscription, Checkpoint checkpoint, long intervalMs) throws InterruptedException {
    var body = Http.JSON.toJsonTree(checkpoint).getAsJsonObject();
    body.addProperty("engine", "flink");
    body.addProperty("intervalMs", intervalMs);
    try {
      http.send("PUT", path + "/subscriptions/" + encode(subscription) + "/checkpoint", body);
    } catch (ScalableException error) {
      if (!error.getCode().equals("read_only")) { // A read-only server deletes no messages.
        throw error;
      }
    }
  }

  private static String encode(String name) {
    return URLEncoder.encode(name, UTF_8).replace("+", "%20");
  }
}
