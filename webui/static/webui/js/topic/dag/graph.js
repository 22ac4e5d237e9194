/** The drawing of the segment DAG. It folds to fit the card's width and the rest of the window's height. */

import { byId, color, download, format, h, params, render, svg } from "../../kit/index.js";
import { topic } from "../store.js";
import { layOut } from "./layout.js";
import { overlaps, wasActive } from "./lineage.js";
import { readOverlay } from "./overlays.js";
import { columnsThatFit, drawEdge, drawList, drawNode, exportSvg, layoutSize, SIZES } from "./shapes.js";
import { formatFocus } from "./view.js";

const NARROW_PX = 520;
const NARROW_ROWS = 14;
/** Enough for a node for each of 64 active segments. */
const FULL_SIZE_ROWS = 66;
const MAX_REGULAR_LEAVES = 12;
/** A small graph gets this much height if the window has it, which leaves room for its earlier layouts. */
const USUAL_HEIGHT_PX = 300;
const MIN_HEIGHT_PX = 210;
const WINDOW_MARGIN_PX = 8;

/**
 * @param {HTMLElement} element
 * @param {import("./view.js").TopologyView} view
 */
export function mountGraph(element, view) {
  const scene = svg("svg", { role: "group", "aria-label": "Segment DAG" });
  const frame = h("div", { class: "dag" }, scene);
  const note = h("p", { class: "notice muted small" });
  element.replaceChildren(frame, note);
  let layout, size;
  /** The frame's size at the last drawing. */
  let drawn = null;

  view.subscribe(draw);
  params.subscribe(["overlay"], draw);
  params.subscribe(["size"], () => {
    drawn = null;
    draw();
  });
  // The banners and tiles above the graph load later, and move it. Drawing in an observer is an error.
  const redraw = () => requestAnimationFrame(draw);
  const observer = new ResizeObserver(redraw);
  for (const target of [frame, document.body]) observer.observe(target);
  addEventListener("resize", redraw);

  function draw() {
    const widthPx = frame.clientWidth;
    if (widthPx === 0) return;

    // A change of height would move the load map from under the pointer that chooses the time.
    const keepsHeight = view.timeMs !== null && drawn?.widthPx === widthPx && drawn.hasEarlierLayouts;
    const fixedHeightPx = keepsHeight ? drawn.heightPx : null;
    const backlogged = view.findBacklogged();
    const roomPx = measureRoom();
    arrange({ widthPx, roomPx, fixedHeightPx }, backlogged);

    const content = layoutSize(layout, size);
    const hasEarlierLayouts = topic.state.epoch > 0;
    const reservedPx = hasEarlierLayouts ? Math.min(roomPx, USUAL_HEIGHT_PX) : 0;
    const heightPx = fixedHeightPx ?? Math.max(content.height, reservedPx);
    drawn = { widthPx, heightPx, hasEarlierLayouts };
    frame.style.height = `${heightPx}px`;
    scene.setAttribute("width", content.width);
    scene.setAttribute("height", content.height);
    drawScene();
    drawNote(backlogged);
  }

  /** Return the height between the graph's top and the bottom of a window that is not scrolled. */
  function measureRoom() {
    const topPx = frame.getBoundingClientRect().top + scrollY;
    return Math.max(MIN_HEIGHT_PX, document.documentElement.clientHeight - topPx - WINDOW_MARGIN_PX);
  }

  /** Choose the size of the nodes, and fold the graph to the room that there is. */
  function arrange({ widthPx, roomPx, fixedHeightPx }, backlogged) {
    const { lineage, epoch, focus, selected } = view;
    const isFullSize = params.get("size") === "full";

    function rowsThatFit(nodeSize) {
      if (fixedHeightPx) return Math.floor(fixedHeightPx / nodeSize.row);
      if (isFullSize) return FULL_SIZE_ROWS;
      // On a phone, the graph begins below the first screen.
      return nodeSize === SIZES.narrow ? NARROW_ROWS : Math.floor(roomPx / nodeSize.row);
    }

    const leaves = lineage.segments.filter(
      (segment) => wasActive(segment, epoch) && overlaps(segment, focus),
    );
    const hasRoom = leaves.length <= MAX_REGULAR_LEAVES && leaves.length < rowsThatFit(SIZES.regular);
    size = widthPx < NARROW_PX ? SIZES.narrow : hasRoom ? SIZES.regular : SIZES.compact;
    layout = layOut(lineage, {
      epoch,
      focus,
      pinned: [selected, ...backlogged],
      maxRows: rowsThatFit(size),
      maxColumns: columnsThatFit(widthPx, size),
    });
  }

  function drawScene() {
    const { lineage, selected } = view;
    const read = readOverlay(view);
    const relatives = lineage.relatives(selected);
    const related = new Set(
      layout.nodes.filter((node) => node.members.some((segment) => relatives.has(segment))),
    );
    const segmentAttributes = (segment) => ({
      "aria-pressed": segment === selected,
      "data-segment": segment.segmentId,
      "data-state": segment.state,
      "data-origin": lineage.origin(segment),
    });

    const edges = layout.edges.map((edge) =>
      drawEdge(edge, related.has(edge.from) && related.has(edge.to), size),
    );
    const nodes = layout.nodes.map((node) => {
      const attributes = {
        highlighted: related.has(node),
        onclick: () => click(node),
        onkeydown: (event) => navigate(event, node),
        ...(isSegment(node) && segmentAttributes(node.members[0])),
      };
      // A listed segment has no edges to show that it was split.
      const isSplit =
        node.kind === "ancestor" &&
        layout.listed.includes(node) &&
        lineage.ending(node.members[0]) === "split";
      return drawNode({ ...node, isSplit }, read(node.members), attributes, size);
    });
    render(scene, svg("g", {}, drawList(layout.listed, size), edges), svg("g", {}, nodes));
  }

  /** Say how many of the segments with a backlog have no node of their own. */
  function drawNote(backlogged) {
    const shown = new Set(layout.nodes.filter(isSegment).map((node) => node.members[0]));
    const hidden = backlogged.filter((segment) => !shown.has(segment));
    const href = topic.url("overview", { view: "table", state: "SEALED", sort: "-backlog" });
    render(
      note,
      hidden.length > 0 && [
        `Folded or grouped: ${format.count(hidden.length, "more sealed segment")} with a backlog. `,
        h("a", { href }, "List them"),
      ],
    );
  }

  function click(node) {
    activate(node);
    // In a narrow window, the segment's panel is below the graph and the load map.
    const panel = byId("segment-card");
    const isBelow = panel.getBoundingClientRect().top > frame.getBoundingClientRect().bottom;
    if (isSegment(node) && isBelow) panel.scrollIntoView({ block: "nearest" });
  }

  function activate(node) {
    if (node.kind === "group") params.set({ focus: formatFocus(node) });
    else if (node.kind === "folded") showEarlier(node);
    else view.select(node.members[0]);

    if (!scene.contains(document.activeElement))
      scene.querySelector(".dag-node.leaf, .dag-node.group")?.focus({ preventScroll: true });
  }

  /** Go back to the last moment of the newest folded segment, which shows the generations before it. */
  function showEarlier({ members }) {
    const newest = members.reduce((a, b) => (b.sealedAtEpoch > a.sealedAtEpoch ? b : a));
    view.showTime(newest.sealedAtMs - 1, newest);
  }

  function navigate(event, node) {
    const column = layout.nodes.filter((other) => other.column === node.column).sort((a, b) => a.row - b.row);
    const focusOn = (target) => target && scene.querySelector(`[data-key="${target.key}"]`).focus();
    const action = {
      ArrowLeft: () => focusOn(layout.edges.find((edge) => edge.to === node)?.from),
      ArrowRight: () => focusOn(layout.edges.find((edge) => edge.from === node)?.to),
      ArrowUp: () => focusOn(column[column.indexOf(node) - 1]),
      ArrowDown: () => focusOn(column[column.indexOf(node) + 1]),
      Enter: () => activate(node),
      " ": () => activate(node),
    }[event.key];
    if (!action || event.altKey || event.metaKey) return;
    event.preventDefault();
    action();
  }

  function save() {
    const image = exportSvg(scene, layoutSize(layout, size), color("surface"));
    download(`${topic.shortName}-epoch-${view.epoch}.svg`, image, "image/svg+xml");
  }

  return { save };
}

const isSegment = (node) => node.kind === "leaf" || node.kind === "ancestor";
