/** The state that the graph, the segment panel and the load map share. The user's choices live in the URL. */

import { api, format, params, poll, timeRange } from "../../kit/index.js";
import { topic } from "../store.js";
import { FULL_RANGE, Lineage, overlaps, wasActive } from "./lineage.js";
import { currentLoads, peakLoads } from "./load.js";

const MAX_PRUNED = 1000;
const PRUNED_INTERVAL_MS = 30_000;
/** A segment must be this much hotter to take the default selection, which would otherwise flicker. */
const TAKEOVER_FACTOR = 1.5;

export const formatFocus = ({ start, end }) => `${format.hash(start)}-${format.hash(end)}`;

/** Create it after `topic.ready`. */
export class TopologyView {
  /** @type {Lineage} */
  lineage;
  /** Current loads by segment id. */
  loads;
  /** Peak loads by segment id if the time range is fixed, and otherwise null. */
  peaks = null;
  /** The segment in the URL, or else the hottest one. */
  selected;
  /** A key's hash, which decides the child that inherits the selection. */
  locatedHash = null;
  /** The last response of GET backlogs, with `segments` by id and the `segmentId` that it describes. */
  backlogs = null;
  #listeners = [];
  #layout = new Map();
  #pruned = new Map();
  #loadMap = null;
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
    params.subscribe(["segment", "epoch", "focus"], () => this.#update());
    params.subscribe(["range"], () => {
      params.set({ epoch: null });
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
      show: ({ segments }) => {
        if (segments.length === 0) return;
        this.#rebuild(segments.map((segment) => ({ ...segment, ...segment.hashRange })));
        this.#update();
      },
    });
    for (const { stop } of [this.#backlogPoll, prunedPoll]) topic.gone.then(stop);
  }

  /** The epoch in view: the one in the URL, or else the one at the end of the time range. */
  get epoch() {
    const { epochs } = this.lineage;
    const chosen = params.integer("epoch");
    return chosen === null ? this.defaultEpoch : (epochs.findLast((epoch) => epoch <= chosen) ?? epochs[0]);
  }

  get defaultEpoch() {
    const { epochs } = this.lineage;
    const { isFixed, toMs } = timeRange();
    return epochs.findLast((epoch) => !isFixed || this.lineage.startMs(epoch) <= toMs) ?? epochs[0];
  }

  get isPast() {
    return this.epoch < this.lineage.epochs.at(-1);
  }

  showEpoch(epoch) {
    params.set({ epoch: epoch === this.defaultEpoch ? null : epoch });
  }

  /** Take a response of GET loadMap. */
  setLoadMap(map) {
    this.#loadMap = timeRange().isFixed ? map : null;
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
    const epoch = segment.createdAtEpoch > this.defaultEpoch ? segment.createdAtEpoch : null;
    params.set({
      segment: segment.segmentId,
      ...(segment.createdAtEpoch > this.epoch && { epoch }),
      ...(!overlaps(segment, this.focus) && { focus: null }),
    });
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
    this.peaks = this.#loadMap && peakLoads(this.#loadMap, this.lineage.segments);
  }

  /** When a split or merge seals the selected segment, select what continues it. */
  #followSelection() {
    const { selected, locatedHash: hash } = this;
    const isLive = params.get("epoch") === null && !timeRange().isFixed;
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
    const { epoch, focus } = this;
    const candidates = this.lineage.segments.filter(
      (segment) => wasActive(segment, epoch) && overlaps(segment, focus),
    );
    const score = ({ segmentId }) =>
      ((this.peaks ?? this.loads).get(segmentId)?.ratio ?? 0) *
      (segmentId === previousId ? TAKEOVER_FACTOR : 1);
    return (
      candidates.reduce((best, segment) => (score(segment) > score(best) ? segment : best), candidates[0]) ??
      topic.state.active[0]
    );
  }
}

export async function loadBacklogs(segmentId) {
  const { segments, ...rest } = await api.get(topic.path("backlogs"), { segmentId });
  return { ...rest, segmentId, segments: new Map(segments.map((segment) => [segment.segmentId, segment])) };
}

/** "worker-1, worker-2 +3" */
export function formatConsumers({ consumers, consumerCount }) {
  const others = consumerCount - consumers.length;
  return consumerCount === 0 ? "No consumer" : consumers.join(", ") + (others > 0 ? ` +${others}` : "");
}
