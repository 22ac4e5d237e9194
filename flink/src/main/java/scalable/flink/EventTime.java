package scalable.flink;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import scalable.flink.Topic.Segment;
import scalable.flink.Topic.Snapshot;

/** Decides how far one reader's watermark may move. See "Watermarks" in docs/design/flink.md. */
final class EventTime {
  private static final Logger LOG = LoggerFactory.getLogger(EventTime.class);
  private static final long MERGE_PAUSE_MS = 60_000; // The producer's default send timeout.
  private static final long NO_PAUSE = Long.MIN_VALUE;
  private static final long PAUSE_NOT_BEGUN = Long.MAX_VALUE;
  private static final long STALL_NANOS = Duration.ofSeconds(10).toNanos();
  private static final long WARNING_INTERVAL_NANOS = Duration.ofMinutes(5).toNanos();

  private record End(long offset, long sinceNanos) {}

  /** The time that one segment has reached. It does not count during the pause after a merge. */
  private static final class Clock {
    private long reachedMs = Lane.NO_TIME;
    private long pauseEndsAtMs;

    Clock(long pauseEndsAtMs) {
      this.pauseEndsAtMs = pauseEndsAtMs;
    }

    void endPauseIfDue(long publishedAtMs) {
      if (publishedAtMs >= pauseEndsAtMs) {
        pauseEndsAtMs = NO_PAUSE;
      }
    }

    long timeMs() {
      return pauseEndsAtMs == NO_PAUSE ? reachedMs : Lane.NO_TIME;
    }
  }

  private final Options options;
  private final Map<Long, End> ends = new HashMap<>();
  private final Map<Long, Clock> clocks = new HashMap<>();
  private long highestMs;
  private long timeMs;
  private long observedAtNanos = System.nanoTime();
  private long grewAtNanos = observedAtNanos;
  private long stallWarningDueNanos = observedAtNanos + STALL_NANOS;
  private long lateWarningDueNanos = observedAtNanos;

  EventTime(Options options, long restoredMs) {
    this.options = options;
    highestMs = timeMs = restoredMs;
  }

  /** Returns the time from which the watermark follows. */
  long timeMs() {
    return timeMs;
  }

  long highestMs() {
    return highestMs;
  }

  void raiseHighest(long timestampMs) {
    highestMs = Math.max(highestMs, timestampMs);
  }

  /** Notes which segments have grown. Only snapshots measure idleness, so a slow job makes no segment idle. */
  void observe(Snapshot snapshot) {
    observedAtNanos = System.nanoTime();
    if (snapshot.finished() == Finished.NONE) {
      ends.keySet().retainAll(snapshot.segments().keySet());
    }
    for (var segment : snapshot.segments().values()) {
      var known = ends.get(segment.id());
      if (known == null || known.offset != segment.extent().endOffset()) {
        ends.put(segment.id(), new End(segment.extent().endOffset(), observedAtNanos));
        grewAtNanos = observedAtNanos;
      }
    }
  }

  boolean isTopicIdle() {
    return isIdleSince(grewAtNanos);
  }

  private boolean isIdle(long segmentId, long position) {
    var end = ends.get(segmentId);
    return end != null && position >= end.offset && isIdleSince(end.sinceNanos);
  }

  private boolean isIdleSince(long sinceNanos) {
    return options.idleTimeout != null && observedAtNanos - sinceNanos > options.idleTimeout.toNanos();
  }

  void retainSegments(Set<Long> segmentIds) {
    clocks.keySet().retainAll(segmentIds);
  }

  /** A segment whose parents were pruned before this reader saw them may come from a merge. */
  void onReadable(Segment segment) {
    clocks.putIfAbsent(segment.id(), new Clock(segment.isInitial() ? NO_PAUSE : PAUSE_NOT_BEGUN));
  }

  /** Only a batch's first timestamp counts. Older messages than its others can follow in the next batch. */
  void onBatch(Segment segment, long firstTimestampMs, long publishedAtMs) {
    var clock = clocks.get(segment.id());
    clock.reachedMs = Math.max(clock.reachedMs, firstTimestampMs);
    if (clock.pauseEndsAtMs == PAUSE_NOT_BEGUN) {
      clock.pauseEndsAtMs = publishedAtMs + MERGE_PAUSE_MS;
    }
    clock.endPauseIfDue(publishedAtMs);
  }

  /** The children take a sealed segment's place at once, even those that still wait for another parent. */
  void onReadToEnd(Segment segment, List<Segment> children, long snapshotAtMs) {
    var clock = clocks.get(segment.id());
    for (var child : children) {
      boolean isMerge = !segment.range().contains(child.range());
      clocks.putIfAbsent(child.id(), new Clock(isMerge ? PAUSE_NOT_BEGUN : clock.pauseEndsAtMs));
    }
    if (segment.isSealed()) {
      clocks.remove(segment.id());
    } else {
      clock.endPauseIfDue(snapshotAtMs);
    }
  }

  /** Moves the time, given that all messages before these positions are emitted first. */
  void advance(Map<Long, Long> positions) {
    long allowedMs = highestMs;
    Long slowestId = null;
    if (options.timestampAssigner != null) {
      for (var entry : clocks.entrySet()) {
        long id = entry.getKey();
        if (entry.getValue().timeMs() < allowedMs && !isIdle(id, positions.get(id))) {
          allowedMs = entry.getValue().timeMs();
          slowestId = id;
        }
      }
    }
    if (allowedMs > timeMs || !isBeyondBound(timeMs, highestMs)) {
      stallWarningDueNanos = Math.max(stallWarningDueNanos, observedAtNanos + STALL_NANOS);
    } else if (observedAtNanos >= stallWarningDueNanos) {
      stallWarningDueNanos = observedAtNanos + WARNING_INTERVAL_NANOS;
      LOG.warn(
          "The watermark of {} waits for newer messages in segment {}{}. Call setIdleTimeout to skip silent segments.",
          options.topic,
          slowestId,
          clocks.get(slowestId).pauseEndsAtMs == NO_PAUSE ? "" : ", and for a minute after a possible merge");
    }
    timeMs = Math.max(timeMs, allowedMs);
  }

  void warnIfLate(TopicMessage message, long timestampMs) {
    if (timestampMs != Lane.NO_TIME && isBeyondBound(timestampMs, timeMs) && observedAtNanos >= lateWarningDueNanos) {
      lateWarningDueNanos = observedAtNanos + WARNING_INTERVAL_NANOS;
      LOG.warn(
          "The message at offset {} of segment {} of {} is {} ms out of order, so windows may drop it as late."
              + " Raise setMaxOutOfOrderness, or see \"Load old events\" in the Flink guide.",
          message.offset, message.segmentId, options.topic, timeMs - timestampMs);
    }
  }

  private boolean isBeyondBound(long olderMs, long newerMs) {
    return options.maxOutOfOrderness != null
        && olderMs < newerMs
        && olderMs + options.maxOutOfOrderness.toMillis() < newerMs;
  }
}
