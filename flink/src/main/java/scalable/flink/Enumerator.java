package scalable.flink;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.stream.IntStream;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SplitEnumerator;
import org.apache.flink.api.connector.source.SplitEnumeratorContext;
import org.apache.flink.api.connector.source.SplitsAssignment;
import org.apache.flink.runtime.execution.SuppressRestartsException;
import scalable.flink.Topic.Checkpoint;

/** Deals the lanes once, moves the job's subscription, and tells the readers each other's time. */
final class Enumerator implements SplitEnumerator<Lane, Enumerator.State> {
  private static final long HOLD_INTERVAL_MS = 5_000;
  private static final long ASSUMED_CHECKPOINT_INTERVAL_MS = 300_000;
  private static final long MAX_CHECKPOINT_INTERVAL_MS = 86_400_000;
  private static final int MEASURED_INTERVALS = 3;

  /** {@code held} has all lanes by index, as of a completed checkpoint. It is empty until they exist. */
  record State(List<Lane> unassigned, List<Lane> held) {}

  /** A reader's lanes in a checkpoint that has completed. */
  record Completed(List<Lane> lanes) implements SourceEvent {}

  /** The highest timestamp that the sender knows to have been read. */
  record Time(long timeMs) implements SourceEvent {}

  private final Options options;
  private final SplitEnumeratorContext<Lane> context;
  private final List<Lane> unassigned;
  private final Queue<Long> intervalsMs = new ArrayDeque<>(List.of(ASSUMED_CHECKPOINT_INTERVAL_MS));
  private long checkpointedAtNanos = System.nanoTime();
  private long topicTimeMs = Lane.NO_TIME;

  // For the thread of callAsync.
  private final Topic topic;
  private Finished finished = Finished.NONE;
  private volatile List<Lane> held;
  private volatile long checkpointIntervalMs = ASSUMED_CHECKPOINT_INTERVAL_MS;

  Enumerator(Options options, SplitEnumeratorContext<Lane> context, State state) {
    this.options = options;
    this.context = context;
    topic = new Topic(options, 0);
    unassigned = new ArrayList<>(state.unassigned);
    held = state.held;
  }

  @Override
  public void start() {
    if (held.isEmpty()) {
      context.callAsync(() -> hold(createLanes()), this::deal);
    } else {
      keepHolding(0);
    }
  }

  private List<Lane> createLanes() throws InterruptedException {
    var snapshot = topic.snapshot(Finished.NONE);
    var positions = new HashMap<Long, Long>();
    if (options.startMs == Options.LATEST) {
      snapshot.segments().forEach((id, segment) -> positions.put(id, segment.extent().stableOffset()));
    } else if (options.startMs != Options.EARLIEST) {
      positions.putAll(topic.checkpointAt(options.startMs).positions());
    }
    Checkpoint start = snapshot.at(positions);
    // A reader finds the earliest offsets itself, because a TTL can delete messages until it has started.
    return IntStream.range(0, Lane.COUNT)
        .mapToObj(index -> new Lane(index, start, Lane.NO_TIME, null, false))
        .map(lane -> positions.isEmpty() ? lane : lane.follow(snapshot))
        .toList();
  }

  private void deal(List<Lane> lanes, Throwable error) {
    if (error instanceof ScalableException refusal && !refusal.getCode().equals("connection_lost")) {
      throw new SuppressRestartsException(refusal); // The source has never worked, so an option is wrong.
    }
    failOn(error);
    held = lanes;
    unassigned.addAll(lanes);
    context.registeredReaders().keySet().forEach(this::addReader);
    keepHolding(HOLD_INTERVAL_MS);
  }

  private void keepHolding(long delayMs) {
    context.callAsync(() -> hold(held), (lanes, error) -> failOn(error), delayMs, HOLD_INTERVAL_MS);
  }

  private List<Lane> hold(List<Lane> lanes) throws InterruptedException {
    if (options.subscription != null) {
      var snapshot = topic.snapshot(finished);
      topic.verify(lanes.stream().map(Lane::checkpoint).toList(), snapshot);
      var positions = Lane.slowest(lanes, snapshot);
      finished = Finished.after(snapshot, segment -> positions.get(segment.id()) >= segment.extent().endOffset());
      // This names every segment. The server would count an absent parent as read.
      finished.segments().forEach((id, segment) -> positions.put(id, segment.extent().endOffset()));
      topic.hold(options.subscription, snapshot.at(positions), checkpointIntervalMs);
    }
    return lanes;
  }

  private static void failOn(Throwable error) {
    if (error != null) {
      throw ScalableException.toJobFailure(error);
    }
  }

  @Override
  public void addReader(int subtask) {
    if (held.isEmpty()) {
      return;
    }
    int readers = context.currentParallelism();
    var lanes = unassigned.stream().filter(lane -> lane.index() * readers / Lane.COUNT == subtask).toList();
    if (unassigned.removeAll(lanes)) {
      context.assignSplits(new SplitsAssignment<>(Map.of(subtask, lanes)));
    }
    context.signalNoMoreSplits(subtask);
  }

  @Override
  public void addSplitsBack(List<Lane> lanes, int subtask) {
    unassigned.addAll(lanes);
  }

  @Override
  public void handleSplitRequest(int subtask, String host) {}

  @Override
  public void handleSourceEvent(int subtask, SourceEvent event) {
    if (event instanceof Completed completed) {
      var lanes = new ArrayList<>(held);
      completed.lanes.forEach(lane -> lanes.set(lane.index(), lane));
      held = lanes;
    } else if (event instanceof Time time) {
      topicTimeMs = Math.max(topicTimeMs, time.timeMs);
      if (time.timeMs < topicTimeMs && context.registeredReaders().containsKey(subtask)) {
        context.sendEventToSourceReader(subtask, new Time(topicTimeMs));
      }
    }
  }

  @Override
  public State snapshotState(long checkpointId) {
    measureCheckpointInterval();
    return new State(List.copyOf(unassigned), held);
  }

  /** Flink does not tell a source the interval. A savepoint cuts one in two, so take the longest of three. */
  private void measureCheckpointInterval() {
    long nowNanos = System.nanoTime();
    intervalsMs.add((nowNanos - checkpointedAtNanos) / 1_000_000);
    checkpointedAtNanos = nowNanos;
    if (intervalsMs.size() > MEASURED_INTERVALS) {
      intervalsMs.remove();
    }
    checkpointIntervalMs = Math.min(Collections.max(intervalsMs), MAX_CHECKPOINT_INTERVAL_MS);
  }

  @Override
  public void close() {}
}
