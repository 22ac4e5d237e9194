/** The header of the segments' card: the counts, and the controls of the graph. */

import {
  button,
  codeBlock,
  fixedRangeUrl,
  format,
  h,
  menu,
  openDialog,
  params,
  render,
  segmented,
  timeRange,
} from "../../kit/index.js";
import { FULL_RANGE, wasActive } from "./lineage.js";
import { OVERLAY_LABELS, overlayName } from "./overlays.js";

const tool = (label, iconName, options) =>
  button("", { icon: iconName, variant: "quiet", "aria-label": label, title: label, ...options });

/**
 * @param {HTMLElement} element
 * @param {import("./view.js").TopologyView} view
 * @param {{graph: {save: () => void}, locator: {toggle: () => void}}} parts
 */
export function mountHeader(element, view, { graph, locator }) {
  view.subscribe(draw);
  params.subscribe(["overlay", "size", "tz"], draw);

  function draw() {
    render(
      element,
      h("h2", {}, "Segments"),
      segmented({
        label: "View",
        options: { graph: "DAG", table: "Table" },
        value: view.showsTable ? "table" : "graph",
        onchange: (name) => params.set({ view: name === "table" ? name : null }),
      }),
      h("span", { id: "segment-counts", class: "muted dag-note" }, describeCounts()),
      !view.showsTable && graphControls(),
    );
  }

  /** The table always shows the present. */
  function describeCounts() {
    if (view.isBeforeStart && !view.showsTable) return null;

    const epoch = view.showsTable ? Infinity : view.epoch;
    const existing = view.lineage.segments.filter((segment) => segment.createdAtEpoch <= epoch);
    const byState = Object.groupBy(existing, (segment) =>
      wasActive(segment, epoch) ? "active" : segment.state.toLowerCase(),
    );
    const counts = ["active", "sealed", "pruned"]
      .filter((state) => byState[state])
      .map((state) => `${format.number(byState[state].length)} ${state}`)
      .join(", ");
    return view.omittedPruned > 0
      ? `${counts} (${format.number(view.omittedPruned)} older not shown)`
      : counts;
  }

  function graphControls() {
    const isFullSize = params.get("size") === "full";
    return h(
      "div",
      { key: "controls", class: "row dag-controls" },
      view.focus !== FULL_RANGE &&
        button("All ranges", { key: "focus", icon: "undo-2", onclick: () => params.set({ focus: null }) }),
      view.timeMs !== null && pastControls(),
      !view.isPast &&
        segmented({
          label: "Overlay",
          options: OVERLAY_LABELS,
          value: overlayName(),
          onchange: (overlay) => params.set({ overlay }),
        }),
      h(
        "div",
        { key: "tools", class: "dag-tools" },
        tool("Locate key", "crosshair", { onclick: locator.toggle }),
        tool("Full size", "unfold-vertical", {
          "aria-pressed": isFullSize,
          onclick: () => params.set({ size: isFullSize ? null : "full" }),
        }),
        menu(h("span", { class: "visually-hidden" }, "Share or export"), [
          button("Share this view", { icon: "link", onclick: share }),
          button("Export SVG", { icon: "download", onclick: graph.save }),
        ]),
      ),
    );
  }

  function pastControls() {
    const time = `${format.date(view.timeMs)}, ${format.preciseTime(view.timeMs)}`;
    return [
      h("span", { key: "time", class: "pill accent", title: format.dateTime(view.timeMs) }, time),
      button("Back to now", { key: "now", variant: "primary", onclick: backToNow }),
    ];
  }

  function backToNow() {
    view.showNow();
    // The button that had the focus is gone.
    /** @type {HTMLElement} */ (element.querySelector(".segmented [aria-pressed=true]")).focus();
  }

  function share() {
    params.set({ segment: view.selected.segmentId }, { replace: true });
    const help = "This link keeps the selection and the time range, for anyone with access to the topic.";
    const isLive = view.timeMs === null && !timeRange().isFixed;
    openDialog({
      title: "Share this view",
      content: h(
        "div",
        { class: "stack" },
        h("p", { class: "muted" }, help),
        codeBlock(fixedRangeUrl(), "link"),
        isLive && [
          h("p", { class: "muted" }, "This one shows the present whenever it is opened."),
          codeBlock(location.href, "live link"),
        ],
      ),
    });
  }
}
