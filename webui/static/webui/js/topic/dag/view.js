/** The state that the graph, the segment panel and the load map share. The user's choices live in the URL. */

import { api, format, params, poll } from "../../kit/index.js";
import { topic } from "../store.js";
import { FULL_RANGE, Lineage, overlaps, wasActive } from "./lineage.js";
import { currentLoads } from "./load.js";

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
  /** The segment in the URL, or else the hottest one. */
  selected;
  /**
   * The last response of GET backlogs, with `segments` by id, the `segmentId` it describes and its time
   * `atMs`.
   */
  backlogs = null;
  #listeners = [];
  #layout = new Map();
  #pruned = new Map();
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
      this.#update();
    });
    params.subscribe(["segment", "epoch", "focus"], () => this.#update());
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

  get epoch() {
    return Math.min(params.integer("epoch", Infinity), topic.state.epoch);
  }

  get isPast() {
    return this.epoch < topic.state.epoch;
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
    params.set({
      segment: segment.segmentId,
      ...(segment.createdAtEpoch > this.epoch && { epoch: null }),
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
      (this.loads.get(segmentId)?.ratio ?? 0) * (segmentId === previousId ? TAKEOVER_FACTOR : 1);
    return (
      candidates.reduce((best, segment) => (score(segment) > score(best) ? segment : best), candidates[0]) ??
      topic.state.active[0]
    );
  }
}

export async function loadBacklogs(segmentId) {
  const { segments, subscriptions } = await api.get(topic.path("backlogs"), { segmentId });
  return {
    segmentId,
    subscriptions,
    atMs: Date.now(),
    segments: new Map(segments.map((segment) => [segment.segmentId, segment])),
  };
}

/** "worker-1, worker-2 +3" */
export function formatConsumers({ consumers, consumerCount }) {
  const others = consumerCount - consumers.length;
  return consumerCount === 0 ? "No consumer" : consumers.join(", ") + (others > 0 ? ` +${others}` : "");
}
