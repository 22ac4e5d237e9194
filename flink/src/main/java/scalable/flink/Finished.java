package scalable.flink;

import static java.util.Comparator.comparingLong;
import static java.util.stream.Collectors.joining;

import java.util.ArrayDeque;
import java.util.Map;
import java.util.SortedSet;
import java.util.TreeMap;
import java.util.function.Predicate;
import scalable.flink.Topic.Segment;
import scalable.flink.Topic.Snapshot;

/**
 * The sealed segments that have been read to their ends. Polls leave them out, but checkpoints keep them.
 *
 * @param idRanges their ids in the notation of the REST API, such as {@code 0-41,43-43}
 */
record Finished(long incarnation, long timeline, Map<Long, Segment> segments, String idRanges) {
  static final Finished NONE = new Finished(0, 0, Map.of(), "");
  private static final int MAX_RANGES = 200;

  private record IdRange(long first, long last) {}

  /** Returns the snapshot's finished segments, plus those of its sealed ones that have been read since. */
  static Finished after(Snapshot snapshot, Predicate<Segment> isRead) {
    var added = snapshot.segments().values().stream().filter(Segment::isSealed).filter(isRead).toList();
    if (added.isEmpty()) {
      return snapshot.finished();
    }
    var all = new TreeMap<>(snapshot.finished().segments);
    added.forEach(segment -> all.put(segment.id(), segment));
    return new Finished(snapshot.incarnation(), snapshot.timeline(), all, toRanges(all.navigableKeySet()));
  }

  private static String toRanges(SortedSet<Long> ids) {
    var ranges = new ArrayDeque<IdRange>();
    for (long id : ids) {
      boolean continues = !ranges.isEmpty() && ranges.getLast().last == id - 1;
      ranges.add(new IdRange(continues ? ranges.removeLast().first : id, id));
    }
    return ranges.stream()
        .sorted(comparingLong(range -> range.first - range.last)) // Longest first.
        .limit(MAX_RANGES)
        .map(range -> range.first + "-" + range.last)
        .collect(joining(","));
  }
}
