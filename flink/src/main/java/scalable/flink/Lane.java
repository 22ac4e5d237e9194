package scalable.flink;

import java.io.Serializable;
import java.util.Collection;
import java.util.HashMap;
import java.util.Map;
import java.util.SortedMap;
import java.util.TreeMap;
import org.apache.flink.api.connector.source.SourceSplit;
import scalable.flink.EventTime.Mark;
import scalable.flink.Topic.Checkpoint;
import scalable.flink.Topic.HashRange;
import scalable.flink.Topic.Snapshot;

/**
 * Flink's split: a fixed range of key hashes, and how far its messages have been read.
 *
 * @param checkpoint has every known segment that overlaps the lane, or none before a start at the earliest
 * @param timeMs the timestamp from which the watermark follows
 * @param highest the highest timestamp, which may not count yet. Savepoints before 0.4.1 lack it.
 * @param isTimeAssigned whether a timestamp assigner chose these times. Savepoints of version 0.3 lack it.
 */
record Lane(int index, Checkpoint checkpoint, long timeMs, Mark highest, boolean isTimeAssigned)
    implements SourceSplit, Serializable {
  static final int COUNT = 128;
  static final int WIDTH = 65_536 / COUNT;
  static final long NO_TIME = Long.MIN_VALUE;

  Lane {
    highest = highest == null ? Mark.immediate(timeMs) : highest;
  }

  @Override
  public String splitId() {
    return "lane-" + index;
  }

  boolean overlaps(HashRange range) {
    return range.start() / WIDTH <= index && index <= range.end() / WIDTH;
  }

  int sharedHashes(HashRange range) {
    return Math.max(0, Math.min(range.end() + 1, (index + 1) * WIDTH) - Math.max(range.start(), index * WIDTH));
  }

  long position(long segmentId) {
    return checkpoint.positions().getOrDefault(segmentId, 0L);
  }

  /**
   * Forgets the time if the job has gained or lost its timestamp assigner since the savepoint. For example,
   * today's publish time would make the rest of a backlog late if its values are from last year.
   */
  Lane withTimeAssigned(boolean isAssigned) {
    return isAssigned == isTimeAssigned ? this : new Lane(index, checkpoint, NO_TIME, null, isAssigned);
  }

  /** Applies its reader's progress. After a rescale, a lane can be ahead of that. */
  Lane advance(Map<Long, Long> reached, long reachedMs, Mark seen) {
    var positions = new HashMap<>(checkpoint.positions());
    positions.replaceAll((id, position) -> Math.max(position, reached.getOrDefault(id, 0L)));
    var advanced = new Checkpoint(checkpoint.incarnation(), checkpoint.timeline(), positions);
    var higher = seen.timeMs() >= highest.timeMs() ? seen : highest;
    return new Lane(index, advanced, Math.max(timeMs, reachedMs), higher, isTimeAssigned);
  }

  /** Puts back the positions that {@link #follow} has dropped because their segments are finished. */
  Lane including(Finished finished) {
    var positions = new HashMap<>(checkpoint.positions());
    for (var segment : finished.segments().values()) {
      if (overlaps(segment.range())) {
        positions.put(segment.id(), segment.extent().endOffset());
      }
    }
    var complete = new Checkpoint(checkpoint.incarnation(), checkpoint.timeline(), positions);
    return new Lane(index, complete, timeMs, highest, isTimeAssigned);
  }

  /** Adds the new segments, and drops the pruned and the finished ones. */
  Lane follow(Snapshot snapshot) {
    var positions = new HashMap<Long, Long>();
    for (var segment : snapshot.segments().values()) {
      if (overlaps(segment.range())) {
        long id = segment.id();
        positions.put(id, checkpoint.positions().isEmpty() ? segment.extent().startOffset() : position(id));
      }
    }
    return new Lane(index, snapshot.at(positions), timeMs, highest, isTimeAssigned);
  }

  /** Returns the position of the slowest lane in each segment that one of them overlaps. */
  static SortedMap<Long, Long> slowest(Collection<Lane> lanes, Snapshot snapshot) {
    var positions = new TreeMap<Long, Long>();
    for (var lane : lanes) {
      lane.follow(snapshot).checkpoint.positions().forEach((id, at) -> positions.merge(id, at, Math::min));
    }
    return positions;
  }
}
