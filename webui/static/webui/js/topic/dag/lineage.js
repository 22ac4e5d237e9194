/**
 * The segment DAG. Pruning removes edges from the layout, so they are derived from epochs and hash ranges.
 */

/**
 * A segment of the watch, or a pruned one.
 * @typedef {Api.HashRange & Pick<Api.SegmentNode, "segmentId"|"state">
 *   & Partial<Omit<Api.SegmentFrame, "state">>} Segment
 */

export const FULL_RANGE = { start: 0, end: 0xffff };
/** @param {Api.HashRange} a @param {Api.HashRange} b */
export const overlaps = (a, b) => a.start <= b.end && b.start <= a.end;
/** @param {Api.HashRange} outer @param {Api.HashRange} inner */
export const contains = (outer, inner) => outer.start <= inner.start && inner.end <= outer.end;
/** @param {Segment} segment */
export const isActive = (segment) => segment.state === "ACTIVE";
/** @param {Segment} segment @param {number} epoch */
export const wasActive = (segment, epoch) =>
  segment.createdAtEpoch <= epoch && (isActive(segment) || epoch < segment.sealedAtEpoch);

const MAX_NAMED_SEGMENTS = 8;

/**
 * "Segment 0 has been sealed. Its keys are now in segments 2 and 3."
 * @param {Segment} sealed @param {Segment[]} active
 */
export function describeSuccessors(sealed, active) {
  const ids = active.filter((segment) => overlaps(segment, sealed)).map(({ segmentId }) => String(segmentId));
  const named = `${ids.length === 1 ? "segment" : "segments"} ${new Intl.ListFormat("en").format(ids)}`;
  const successors = ids.length > MAX_NAMED_SEGMENTS ? `${ids.length} segments` : named;
  return `Segment ${sealed.segmentId} has been sealed. Its keys are now in ${successors}.`;
}

export class Lineage {
  #byCreation;
  #bySeal;

  /** @param {Map<number, Segment>} byId Active, sealed and pruned segments. */
  constructor(byId) {
    this.byId = byId;
    /** Parents come before their children. */
    this.segments = [...byId.values()].sort((a, b) => a.segmentId - b.segmentId);
    this.#byCreation = Map.groupBy(this.segments, (segment) => segment.createdAtEpoch);
    /** The epochs of the splits, merges and rebuckets. Pruning also advances a topic's epoch. */
    this.epochs = [...this.#byCreation.keys()].sort((a, b) => a - b);
    this.#bySeal = Map.groupBy(
      this.segments.filter((segment) => !isActive(segment)),
      (segment) => segment.sealedAtEpoch,
    );
  }

  /** Return when one of `epochs` began. */
  startMs(epoch) {
    return this.#byCreation.get(epoch)[0].createdAtMs;
  }

  /** Return the epoch that was current at a time, or the first that is known. */
  epochAt(timeMs) {
    return this.epochs.findLast((epoch) => this.startMs(epoch) <= timeMs) ?? this.epochs[0];
  }

  parents(segment) {
    return (this.#bySeal.get(segment.createdAtEpoch) ?? []).filter((other) => overlaps(segment, other));
  }

  children(segment) {
    if (isActive(segment)) return [];
    return (this.#byCreation.get(segment.sealedAtEpoch) ?? []).filter((other) => overlaps(segment, other));
  }

  /** Return a segment with all its ancestors and descendants. */
  relatives(segment) {
    const walk = (neighbours) => {
      const found = new Set([segment]);
      for (const member of found) {
        for (const other of neighbours(member)) found.add(other);
      }
      return found;
    };
    return new Set([...walk((member) => this.parents(member)), ...walk((member) => this.children(member))]);
  }

  /** Return the operation that sealed a segment, or null if it has no known child. */
  ending(segment) {
    const [child] = this.children(segment);
    return child ? this.origin(child) : null;
  }

  /** Return the operation that created a segment, or null if it has no known parent. */
  origin(segment) {
    const parents = this.parents(segment);
    if (parents.length === 0) return null;
    if (parents.length > 1) return overlaps(parents[0], parents[1]) ? "migration" : "merge";
    return contains(segment, parents[0]) ? "rebucket" : "split";
  }
}
