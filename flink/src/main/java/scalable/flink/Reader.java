package scalable.flink;

import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.common.functions.util.ListCollector;
import org.apache.flink.api.connector.source.ReaderOutput;
import org.apache.flink.api.connector.source.SourceEvent;
import org.apache.flink.api.connector.source.SourceReader;
import org.apache.flink.api.connector.source.SourceReaderContext;
import org.apache.flink.core.io.InputStatus;
import scalable.flink.EventTime.Mark;
import scalable.flink.Fetcher.Chunk;
import scalable.flink.Fetcher.Timestamped;

/** Emits what its {@link Fetcher} has read, and records how far it got. It never blocks the task's thread. */
final class Reader<T> implements SourceReader<T, Lane> {
  private static final int MAX_CHUNKS = 8;
  private static final int MAX_PENDING_CHECKPOINTS = 16;
  private static final long TIME_EXCHANGE_NANOS = 500_000_000;

  private final Options options;
  private final Converter<T> converter;
  private final SourceReaderContext context;
  private final List<T> records = new ArrayList<>();
  private final TreeMap<Long, List<Lane>> pendingCheckpoints = new TreeMap<>();
  private final Map<Long, Long> positions = new HashMap<>();
  private List<Lane> lanes = List.of();
  private Finished finished = Finished.NONE;
  private long timeMs = Lane.NO_TIME;
  private Mark highest = Mark.immediate(Lane.NO_TIME);
  private long exchangedAtNanos = System.nanoTime();
  private Chunk chunk;
  private Thread thread;

  // Shared with the fetcher's thread.
  private final BlockingQueue<Chunk> chunks = new ArrayBlockingQueue<>(MAX_CHUNKS);
  private final Backlog backlog = new Backlog();
  private volatile CompletableFuture<Void> available = new CompletableFuture<>();
  private volatile long topicTimeMs = Lane.NO_TIME;
  private volatile Throwable failure;

  Reader(Options options, Converter<T> converter, SourceReaderContext context) {
    this.options = options;
    this.converter = converter;
    this.context = context;
  }

  @Override
  public void start() {
    context.metricGroup().setPendingRecordsGauge(backlog);
  }

  @Override
  public void addSplits(List<Lane> added) {
    if (thread != null) {
      throw new IllegalStateException("A reader got lanes after it had started.");
    }
    var adopted = added.stream().map(lane -> lane.withTimeAssigned(options.timestampAssigner != null));
    lanes = Stream.concat(lanes.stream(), adopted).toList();
  }

  @Override
  public void notifyNoMoreSplits() {
    var assigned = lanes;
    thread = new Thread(() -> fetch(assigned), "Fetcher " + context.getIndexOfSubtask() + " of " + options.topic);
    thread.setDaemon(true);
    thread.start();
  }

  private void fetch(List<Lane> assigned) {
    try {
      if (assigned.isEmpty()) {
        offer(Chunk.NO_LANES);
      } else {
        var topic = new Topic(options, context.getIndexOfSubtask());
        new Fetcher(options, topic, assigned, () -> topicTimeMs, backlog, this::offer).run();
      }
    } catch (Throwable error) {
      failure = error;
      available.complete(null);
    }
  }

  private boolean offer(Chunk next) throws InterruptedException {
    boolean isAccepted = chunks.offer(next, 1, TimeUnit.SECONDS);
    available.complete(null);
    return isAccepted;
  }

  @Override
  public CompletableFuture<Void> isAvailable() {
    if (available.isDone()) {
      available = new CompletableFuture<>();
    }
    if (chunk != null || !chunks.isEmpty() || failure != null) {
      available.complete(null);
    }
    return available;
  }

  @Override
  public InputStatus pollNext(ReaderOutput<T> output) throws IOException {
    if (failure != null) {
      throw ScalableException.toJobFailure(failure);
    }
    if (chunk == null) {
      if ((chunk = chunks.poll()) == null) {
        return InputStatus.NOTHING_AVAILABLE;
      }
      if (lanes != chunk.lanes()) { // The lanes of a new round include the progress of the last one.
        lanes = chunk.lanes();
        finished = chunk.finished();
        positions.clear();
      }
      if (options.idleTimeout != null && !chunk.isIdle()) {
        output.markActive();
      }
    }
    if (chunk.messages().isEmpty()) {
      finishChunk(output);
    } else {
      emit(chunk.messages().remove(), output);
    }
    return InputStatus.MORE_AVAILABLE;
  }

  private void emit(Timestamped next, ReaderOutput<T> output) throws IOException {
    var message = next.message();
    positions.put(message.segmentId, message.offset + 1);
    backlog.countEmitted();
    context.metricGroup().getIOMetricGroup().getNumRecordsInCounter().inc();
    converter.convert(message, new ListCollector<>(records));
    for (T record : records) {
      output.collect(record, next.timestampMs());
    }
    records.clear();
  }

  private void finishChunk(ReaderOutput<T> output) {
    positions.putAll(chunk.positions());
    if (options.maxOutOfOrderness != null) {
      long delayMs = options.maxOutOfOrderness.toMillis() + 1;
      if (chunk.timeMs() > Math.max(timeMs, Long.MIN_VALUE + delayMs)) {
        output.emitWatermark(new Watermark(chunk.timeMs() - delayMs));
      }
      if (System.nanoTime() - exchangedAtNanos >= TIME_EXCHANGE_NANOS) {
        exchangedAtNanos = System.nanoTime();
        context.sendSourceEventToCoordinator(new Enumerator.Time(chunk.timeMs()));
      }
    }
    if (chunk.isIdle()) {
      output.markIdle();
    }
    timeMs = chunk.timeMs();
    highest = chunk.highest();
    chunk = null;
  }

  @Override
  public void handleSourceEvents(SourceEvent event) {
    topicTimeMs = ((Enumerator.Time) event).timeMs();
  }

  @Override
  public List<Lane> snapshotState(long checkpointId) {
    var state = lanes.stream().map(lane -> lane.advance(positions, timeMs, highest).including(finished)).toList();
    pendingCheckpoints.put(checkpointId, state);
    if (pendingCheckpoints.size() > MAX_PENDING_CHECKPOINTS) {
      pendingCheckpoints.pollFirstEntry();
    }
    return state;
  }

  @Override
  public void notifyCheckpointComplete(long checkpointId) {
    var state = pendingCheckpoints.get(checkpointId);
    pendingCheckpoints.headMap(checkpointId, true).clear();
    if (state != null) {
      context.sendSourceEventToCoordinator(new Enumerator.Completed(state));
    }
  }

  @Override
  public void close() throws InterruptedException {
    if (thread != null) {
      thread.interrupt();
      thread.join();
    }
  }
}
