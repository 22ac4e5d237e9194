/** The state that the graph, the segment panel and the load map share. The user's choices live in the URL. */

import { api, format, params, poll, timeRange, timeRangeQuery } from "../../kit/index.js";
import { topic } from "../store.js";
import { FULL_RANGE, isActive, Lineage, overlaps, wasActive } from "./lineage.js";
import { currentLoads, loadsAt, peakLoads } from "./load.js";

const MAX_PRUNED = 1000;
const PRUNED_INTERVAL_MS = 30_000;
/** A segment must be this much hotter to take the default selection, which would otherwise flicker. */
const TAKEOVER_FACTOR = 1.5;

export const formatFocus = ({ start, end }) => `${format.hash(start)}-${format.hash(end)}`;

/** Create it after `topic.ready`. */
export class TopologyView {
  /** @type {Lineage} */
  lineage;
  /** Current loads by segment id. Use `loadsInView` for a figure that stands beside the time in view. */
  loads;
  /** Recorded loads by segment id: those at the chosen time, or the peaks of a fixed range. Otherwise null. */
  peaks = null;
  /** @type {import("./lineage.js").Segment} The segment in the URL, or else the hottest one. */
  selected;
  /** A key's hash, which decides the child that inherits the selection. */
  locatedHash = null;
  /**
   * The last response of GET backlogs, with `segments` by id and the `segmentId` that it describes.
   * @type {?(Omit<Api.Backlogs, "segments"> & {segments: Map<number, Api.SegmentBacklogSummary>, segmentId: number})}
   */
  backlogs = null;
  #listeners = [];
  #layout = new Map();
  #pruned = new Map();
  /** How many of the oldest pruned segments the view lacks. */
  omittedPruned = 0;
  #loadMap = null;
  /** The loads around a chosen time that the time range does not contain. */
  #earlierMap = null;
  #requestedTimeMs = null;
  #backlogPoll;

  constructor() {
    topic.subscribe((state) => {
      const removed = [...this.#layout.values()].filter((segment) => !state.segments.has(segment.segmentId));
      if (state.segments !== this.#layout) {
        this.#layout = state.segments;
        // A segment that was last seen active has no seal time yet. The poll supplies it.
        this.#rebuild(removed.filter((segment) => segment.state === "SEALED"));
      }
      this.loads = currentLoads(state);
      this.#followSelection();
      this.#update();
    });
    params.subscribe(["at"], () => this.#findPeaks());
    params.subscribe(["segment", "at", "focus", "view"], () => this.#update());
    params.subscribe(["range"], () => {
      params.set({ at: null });
      this.setLoadMap(null);
    });
    this.#backlogPoll = poll({
      load: () => loadBacklogs(this.selected.segmentId),
      show: (backlogs) => {
        this.backlogs = backlogs;
        this.#update();
      },
    });
    const prunedPoll = poll({
      intervalMs: PRUNED_INTERVAL_MS,
      load: () => api.get(topic.path("prunedSegments"), { limit: MAX_PRUNED }),
      show: ({ segments, total }) => {
        if (segments.length === 0) return;
        this.omittedPruned = total - segments.length;
        this.#rebuild(segments.map((segment) => ({ ...segment, ...segment.hashRange })));
        this.#update();
      },
    });
    for (const { stop } of [this.#backlogPoll, prunedPoll]) topic.gone.then(stop);
  }

  get showsTable() {
    return params.get("view") === "table";
  }

  /** The time that the user has chosen, or null. */
  get timeMs() {
    return params.integer("at");
  }

  /** The epoch in view: the one at the chosen time, or else the one at the end of the time range. */
  get epoch() {
    const { timeMs } = this;
    return timeMs === null ? this.defaultEpoch : this.lineage.epochAt(timeMs);
  }

  get defaultEpoch() {
    const { isFixed, toMs } = timeRange();
    return this.lineage.epochAt(isFixed ? toMs : Infinity);
  }

  /** Whether the time range ends before the topic's first segment began. */
  get isBeforeStart() {
    const { isFixed, toMs } = timeRange();
    return isFixed && this.lineage.epochs[0] === 0 && toMs < this.lineage.startMs(0);
  }

  /** Whether the current loads and backlogs do not apply to the graph. */
  get isPast() {
    const { isFixed, toMs } = timeRange();
    return this.timeMs !== null || (isFixed && toMs <= Date.now()) || this.epoch < this.lineage.epochs.at(-1);
  }

  /** The current loads, or none if the view shows another time. This parses the URL, so keep it out of loops. */
  get loadsInView() {
    return this.isPast || timeRange().isFixed ? new Map() : this.loads;
  }

  /** Show the graph at a time, or for null at the end of the time range. Optionally select a segment. */
  showTime(timeMs, segment = null) {
    params.set({
      at: timeMs === null ? null : Math.round(timeMs),
      view: null,
      ...(segment && { segment: segment.segmentId }),
      ...(segment && !overlaps(segment, this.focus) && { focus: null }),
    });
  }

  showNow() {
    params.set({ at: null, segment: null, ...(timeRange().isFixed && { range: null }) });
  }

  /** Return the sealed segments in view that have a backlog. Those that must drain first come first. */
  findBacklogged() {
    if (this.isPast || !this.backlogs) return [];

    const { focus } = this;
    const stored = (segment) => this.backlogs.segments.get(segment.segmentId);
    const backlogged = this.lineage.segments.filter(
      (segment) =>
        !isActive(segment) &&
        overlaps(segment, focus) &&
        (stored(segment)?.blocking || stored(segment)?.msgBacklog > 0),
    );
    return backlogged.sort(
      (a, b) =>
        Number(stored(a).blocked) - Number(stored(b).blocked) ||
        Number(stored(b).blocking) - Number(stored(a).blocking),
    );
  }

  /** @param {?Api.LoadMap} map */
  setLoadMap(map) {
    this.#loadMap = map;
    this.#findPeaks();
    this.#update();
  }

  /** The hash range that the graph shows. */
  get focus() {
    const [start, end] =
      params
        .get("focus", "")
        .match(/^([\da-f]{4})-([\da-f]{4})$/)
        ?.slice(1)
        .map((hex) => parseInt(hex, 16)) ?? [];
    return start <= end ? { start, end } : FULL_RANGE;
  }

  /** Select a segment, and drop any filter that hides it. */
  select(segment) {
    const firstTimeMs = segment.createdAtEpoch > this.defaultEpoch ? segment.createdAtMs : null;
    this.showTime(segment.createdAtEpoch > this.epoch ? firstTimeMs : this.timeMs, segment);
  }

  /** Call `listener` now and after every change. */
  subscribe(listener) {
    this.#listeners.push(listener);
    listener();
  }

  #rebuild(pruned) {
    for (const segment of pruned) this.#pruned.set(segment.segmentId, { ...segment, state: "PRUNED" });
    this.#pruned = new Map(
      [...this.#pruned].sort(([, a], [, b]) => b.sealedAtEpoch - a.sealedAtEpoch).slice(0, MAX_PRUNED),
    );
    this.lineage = new Lineage(new Map([...this.#pruned, ...this.#layout]));
    this.#findPeaks();
  }

  #findPeaks() {
    const [map, { timeMs, epoch }, { segments }] = [this.#loadMap, this, this.lineage];
    if (map && timeMs !== null) {
      const active = segments.filter((segment) => wasActive(segment, epoch));
      const earlier = this.#earlierMap;
      this.peaks = loadsAt(map, active, timeMs) ?? (earlier && loadsAt(earlier, active, timeMs));
      if (!this.peaks && timeMs !== this.#requestedTimeMs) this.#loadAround(timeMs);
    } else {
      this.peaks = map && timeRange().isFixed ? peakLoads(map, segments) : null;
    }
  }

  /** A range such as "Last 15 minutes" moves on, and leaves the chosen time behind. */
  async #loadAround(timeMs) {
    this.#requestedTimeMs = timeMs;
    const { durationMs } = timeRange();
    const query = { ...timeRangeQuery(), toMs: Math.round(timeMs + durationMs / 2) };
    try {
      const map = await api.get(topic.path("loadMap"), query);
      if (timeMs !== this.timeMs) return;
      this.#earlierMap = map;
      this.#findPeaks();
      this.#update();
    } catch (error) {
      if (!(error instanceof api.ApiError)) throw error;
      this.#requestedTimeMs = null; // The next poll of the load map tries again.
    }
  }

  /** When a split or merge seals the selected segment, select what continues it. */
  #followSelection() {
    const { selected, locatedHash: hash } = this;
    const isLive = this.timeMs === null && !timeRange().isFixed;
    if (!isLive || selected?.state !== "ACTIVE" || this.#layout.get(selected.segmentId)?.state === "ACTIVE")
      return;
    const heirs = topic.state.active.filter(
      (segment) => overlaps(segment, selected) && overlaps(segment, this.focus),
    );
    const heir = heirs.find(({ start, end }) => hash !== null && start <= hash && hash <= end) ?? heirs[0];
    if (heir) params.set({ segment: heir.segmentId }, { replace: true });
  }

  #update() {
    const previousId = this.selected?.segmentId;
    this.selected = this.lineage.byId.get(params.integer("segment")) ?? this.#hottest(previousId);
    if (this.selected.segmentId !== previousId) this.#backlogPoll?.refresh();
    for (const listener of this.#listeners) listener();
  }

  #hottest(previousId) {
    const { epoch, focus, loadsInView } = this;
    const candidates = this.lineage.segments.filter(
      (segment) => wasActive(segment, epoch) && overlaps(segment, focus),
    );
    const score = ({ segmentId }) =>
      ((this.peaks?.get(segmentId) ?? loadsInView.get(segmentId))?.ratio ?? 0) *
      (segmentId === previousId ? TAKEOVER_FACTOR : 1);
    return (
      candidates.reduce((best, segment) => (score(segment) > score(best) ? segment : best), candidates[0]) ??
      topic.state.active[0]
    );
  }
}

async function loadBacklogs(segmentId) {
  const { segments, ...rest } = await api.get(topic.path("backlogs"), { segmentId });
  return { ...rest, segmentId, segments: new Map(segments.map((segment) => [segment.segmentId, segment])) };
}

/**
 * "worker-1, worker-2 +3"
 * @param {Pick<Api.SegmentBacklogSummary, "consumers"|"consumerCount">} backlog
 */
export function formatConsumers({ consumers, consumerCount }) {
  const others = consumerCount - consumers.length;
  return consumerCount === 0 ? "No consumer" : consumers.join(", ") + (others > 0 ? ` +${others}` : "");
}
