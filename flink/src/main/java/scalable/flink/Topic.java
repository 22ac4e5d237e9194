package scalable.flink;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.Serializable;
import java.net.URLEncoder;
import java.nio.ByteBuffer;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.SortedMap;
import java.util.TreeMap;

/** The REST endpoints of a topic, for one thread. */
final class Topic {
  record HashRange(int start, int end) {
    boolean overlaps(HashRange other) {
      return start <= other.end && other.start <= end;
    }

    boolean contains(HashRange other) {
      return start <= other.start && other.end <= end;
    }
  }

  record Checkpoint(long incarnation, long timeline, Map<Long, Long> positions) implements Serializable {}

  record Extent(long startOffset, long stableOffset, long endOffset, String state, List<Long> parentIds) {}

  record Segment(long id, HashRange range, boolean isInitial, Extent extent) {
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

  /** Each batch is framed by its base offset (u64) and its length (u32). */
  record Page(ByteBuffer batches, long startOffset, long nextOffset, long timeline) {}

  record Pruned(long segmentId, HashRange hashRange, long endOffset) {}

  private record PrunedPage(List<Pruned> segments, Long nextOffset) {}

  /** A node of version 0.3 sends no {@code segmentCount}, and can leave nothing out. */
  private record Positions(long incarnation, long timeline, Integer segmentCount, Map<Long, Extent> segments) {}

  private record LayoutEntry(HashRange hashRange, long createdAtEpoch) {
    Segment toSegment(long id, Extent extent) {
      return new Segment(id, hashRange, createdAtEpoch == 0, extent);
    }
  }

  private record Layout(Map<Long, LayoutEntry> segments) {}

  private final String name;
  private final String path;
  private final Http http;
  private Layout layout = new Layout(Map.of());
  private long layoutTimeline;
  private boolean canOmitFinished;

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
    found.segments.forEach((id, extent) -> segments.put(id, layout.segments.get(id).toSegment(id, extent)));
    int count = found.segmentCount == null ? segments.size() : found.segmentCount;
    segments.keySet().removeIf(finished.segments()::containsKey);
    boolean isIntact =
        found.incarnation == finished.incarnation()
            && found.timeline == finished.timeline()
            && count == segments.size() + finished.segments().size();
    return isIntact || finished == Finished.NONE
        ? new Snapshot(found.incarnation, found.timeline, segments, finished)
        : snapshot(Finished.NONE);
  }

  private Positions fetchPositions(Finished finished) throws InterruptedException {
    if (canOmitFinished && finished != Finished.NONE) {
      try {
        return http.get(path + "/positions?finished=" + finished.idRanges(), Positions.class);
      } catch (ScalableException error) {
        if (!error.getCode().equals("unknown_field")) { // During an upgrade, any request can reach an old node.
          throw error;
        }
      }
    }
    var found = http.get(path + "/positions", Positions.class);
    canOmitFinished = found.segmentCount != null;
    return found;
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

  Page read(long incarnation, long segmentId, long offset, int maxBytes) throws InterruptedException {
    String query = "?incarnation=" + incarnation + "&offset=" + offset + "&maxBytes=" + maxBytes;
    var response = http.send("GET", path + "/segments/" + segmentId + "/batches" + query, null);
    var headers = response.headers();
    return new Page(
        ByteBuffer.wrap(response.body()),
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
