/** The load map's time cursor: a line on the map, and a slider below it that chooses the DAG's time. */

import { debounce, format, h } from "../../kit/index.js";

/** Browsers limit how often a page may change its URL. */
const DRAG_DELAY_MS = 60;
const KEY_STEPS = 60;

/** @param {import("./view.js").TopologyView} view */
export function createTimeCursor(view) {
  const line = h("div", { class: "map-cursor", hidden: true });
  const slider = h("input", {
    type: "range",
    class: "map-slider",
    "aria-label": "Time of the DAG",
    title: "Drag to show the DAG of an earlier time",
    oninput: drag,
    onkeydown: step,
  });
  /** @type {?{fromMs: number, toMs: number, edgeMs: number}} */
  let axis = null;
  let isDragging = false;

  const chooseSoon = debounce(() => {
    isDragging = false;
    choose(slider.valueAsNumber);
  }, DRAG_DELAY_MS);

  function drag() {
    isDragging = true;
    placeLine(slider.valueAsNumber);
    chooseSoon();
  }

  function choose(timeMs) {
    view.showTime(timeMs >= axis.toMs ? null : Math.max(timeMs, axis.fromMs));
  }

  /** An arrow key moves a small step, but stops at every change of the layout on the way. */
  function step(event) {
    const direction = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1 }[event.key];
    if (!direction || !axis || event.altKey || event.metaKey) return;
    event.preventDefault();

    const currentMs = Math.min(view.timeMs ?? axis.toMs, axis.toMs);
    const steppedMs = Math.round(currentMs + (direction * (axis.toMs - axis.fromMs)) / KEY_STEPS);
    const changes = view.lineage.epochs.map((epoch) => view.lineage.startMs(epoch));
    const next = changes.findIndex((changeMs) => changeMs > currentMs);
    const previous = (next === -1 ? changes.length : next) - 1;

    if (direction > 0) choose(Math.min(steppedMs, changes[next] ?? Infinity));
    else choose(Math.max(steppedMs, (changes[previous] ?? -Infinity) - 1));
  }

  function placeLine(timeMs) {
    line.hidden = timeMs === null || timeMs < axis.fromMs || timeMs >= axis.toMs;
    line.style.left = `${(100 * (timeMs - axis.fromMs)) / (axis.edgeMs - axis.fromMs)}%`;
  }

  /** Follow the map's time axis. It ends at `toMs`, and the strip of the current load at `edgeMs`. */
  function update(newAxis) {
    if (isDragging) return;
    axis = newAxis;
    const { timeMs } = view;
    Object.assign(slider, {
      min: axis.fromMs,
      max: axis.edgeMs,
      value: timeMs ?? axis.edgeMs,
      ariaValueText: timeMs === null ? "End of the time range" : format.dateTime(timeMs),
    });
    placeLine(timeMs);
  }

  return { line, slider, update };
}
