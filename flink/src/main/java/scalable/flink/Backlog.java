package scalable.flink;

import org.apache.flink.metrics.Gauge;

/**
 * Flink's {@code pendingRecords}: the messages of a reader's lanes that it has not emitted.
 *
 * <p>The fields are running totals. The task's thread writes {@code emitted}, and the fetcher's writes the others.
 */
final class Backlog implements Gauge<Long> {
  private volatile long expected;
  private volatile long fetched;
  private volatile long emitted;

  void setUnfetched(long estimate) {
    expected = fetched + estimate;
  }

  void countFetched(int messages) {
    fetched += messages;
  }

  void countEmitted() {
    emitted++;
  }

  @Override
  public Long getValue() {
    long done = emitted; // Read first, so that the result cannot be negative.
    return Math.max(expected, fetched) - done;
  }
}
