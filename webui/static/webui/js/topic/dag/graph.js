/** The Segment DAG card. */

import {
  button,
  codeBlock,
  color,
  download,
  format,
  h,
  icon,
  openDialog,
  params,
  render,
  segmented,
  svg,
} from "../../kit/index.js";
import { topic } from "../store.js";
import { Camera } from "./camera.js";
import { layOut } from "./layout.js";
import { FULL_RANGE, overlaps, wasActive } from "./lineage.js";
import { OVERLAYS, readOverlay } from "./overlays.js";
import { drawEdge, drawNode, exportSvg, generationsThatFit, layoutSize, SIZES } from "./shapes.js";
import { formatFocus } from "./view.js";

const ZOOM_STEP = 1.3;
const GENERATIONS_STEP = 4;
const MAX_GENERATIONS = 60;
/** How many active segments get a node of their own, on the Topology tab and on the overview. */
const MAX_LEAVES = { fullSize: 64, small: 16 };
const MAX_REGULAR_LEAVES = { fullSize: 12, small: 8 };
const NARROW_PX = 480;

const tool = (label, iconName, options) =>
  button("", { icon: iconName, "aria-label": label, title: label, ...options });
const overlayName = () => (OVERLAYS.has(params.get("overlay")) ? params.get("overlay") : "load");

/** @param {import("./view.js").TopologyView} view */
export function mountGraph(card, view, { fullSize }) {
  const header = h("div", { class: "card-header" });
  const scene = svg("g");
  const viewport = h(
    "div",
    { class: `dag ${fullSize ? "full-size" : ""}` },
    svg("svg", { role: "group", "aria-label": "Segment DAG" }, scene),
  );
  const camera = new Camera(viewport, scene, draw);
  const epochLabel = h("span", { class: "epoch muted nowrap" });
  const slider = h("input", {
    type: "range",
    class: "grow",
    "aria-label": "Epoch",
    oninput: () => view.showEpoch(view.lineage.epochs[slider.valueAsNumber]),
  });
  const variant = fullSize ? "fullSize" : "small";
  let layout, size, generations;

  card.classList.add("stack");
  card.replaceChildren(
    header,
    viewport,
    h(
      "div",
      { class: "row" },
      h("span", { class: "muted" }, icon("history"), " Epoch"),
      slider,
      epochLabel,
      h(
        "div",
        {},
        tool("Zoom out", "zoom-out", { variant: "quiet", onclick: () => camera.zoomBy(1 / ZOOM_STEP) }),
        tool("Zoom in", "zoom-in", { variant: "quiet", onclick: () => camera.zoomBy(ZOOM_STEP) }),
        tool("Reset zoom", "rotate-ccw", { variant: "quiet", onclick: () => camera.reset() }),
      ),
    ),
    h(
      "p",
      { class: "muted small" },
      "An epoch is a version of the layout. Move the slider to step through its splits and merges.",
    ),
  );
  view.subscribe(draw);
  params.subscribe(["overlay", "generations", "tz"], draw);
  params.subscribe(["focus", "generations"], () => camera.reset());

  function draw() {
    if (camera.viewport.width === 0) return;
    const { lineage, epoch } = view;
    arrange(camera.viewport.width);
    drawHeader();
    drawScene();
    const text = `${epoch} (${view.isPast ? `from ${format.period(lineage.startMs(epoch))}` : "now"})`;
    Object.assign(slider, {
      min: 0,
      max: lineage.epochs.length - 1,
      value: lineage.epochs.indexOf(epoch),
      disabled: lineage.epochs.length === 1,
      ariaValueText: text,
    });
    render(epochLabel, text);
    const content = layoutSize(layout, size);
    viewport.classList.toggle("one-line", size.isOneLine);
    // A change of height would move the slider from under the pointer.
    if (!slider.matches(":active")) viewport.style.setProperty("--content-height", `${content.height}px`);
    camera.show(content);
  }

  /** Choose the node size and the layout. On a phone, fold generations until the graph fits. */
  function arrange(widthPx) {
    const { lineage, epoch, focus, selected } = view;
    const leaves = lineage.segments.filter((each) => wasActive(each, epoch) && overlaps(each, focus)).length;
    const isNarrow = widthPx < NARROW_PX;
    const isCompact = leaves > MAX_REGULAR_LEAVES[variant] && leaves <= MAX_LEAVES[variant];
    size = SIZES[isNarrow ? "narrow" : isCompact ? "compact" : "regular"];
    const chosen = params.integer("generations");
    const maxLeaves = (isCompact ? MAX_LEAVES : MAX_REGULAR_LEAVES)[variant];
    const options = { epoch, focus, selected, maxLeaves, ...(isNarrow && { relatives: 1 }) };
    generations = Math.min(chosen ?? generationsThatFit(widthPx, size), MAX_GENERATIONS);
    layout = layOut(lineage, { ...options, generations });
    while (isNarrow && chosen === null && generations > 0 && layoutSize(layout, size).width > widthPx)
      layout = layOut(lineage, { ...options, generations: --generations });
  }

  function drawHeader() {
    const { lineage, epoch, focus } = view;
    const existing = lineage.segments.filter((segment) => segment.createdAtEpoch <= epoch);
    const byState = Object.groupBy(existing, (segment) =>
      wasActive(segment, epoch) ? "active" : segment.state.toLowerCase(),
    );
    const counts = ["active", "sealed", "pruned"]
      .filter((state) => byState[state])
      .map((state) => `${format.number(byState[state].length)} ${state}`);
    const options = { load: "Load", backlog: "Backlog", consumers: "Consumers" };
    render(
      header,
      h("h2", {}, "Segment DAG"),
      h("span", { class: "muted dag-note" }, counts.join(", ")),
      (focus !== FULL_RANGE || params.get("generations")) &&
        button("Collapse", {
          key: "collapse",
          icon: "undo-2",
          onclick: () => params.set({ focus: null, generations: null }),
        }),
      segmented({
        label: "Overlay",
        options,
        value: overlayName(),
        onchange: (overlay) => params.set({ overlay }),
      }),
      fullSize
        ? tool("Share this view", "link", { onclick: share })
        : tool("Open full size", "maximize", {
            href: topic.url("topology", {
              ...Object.fromEntries(new URLSearchParams(location.search)),
              camera: null,
            }),
          }),
      tool("Export SVG", "download", { onclick: save }),
    );
  }

  function drawScene() {
    const { lineage, selected } = view;
    const read = readOverlay(view, overlayName());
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
    render(
      scene,
      svg(
        "g",
        {},
        layout.edges.map((edge) => drawEdge(edge, related.has(edge.from) && related.has(edge.to), size)),
      ),
      svg(
        "g",
        {},
        layout.nodes.map((node) =>
          drawNode(
            node,
            read(node.members),
            {
              highlighted: related.has(node),
              onclick: () => click(node),
              onkeydown: (event) => navigate(event, node),
              ...(["leaf", "ancestor"].includes(node.kind) && segmentAttributes(node.members[0])),
            },
            size,
          ),
        ),
      ),
    );
  }

  function click(node) {
    activate(node);
    // On a phone, the segment's panel is below the graph, which can be several screens tall.
    const isSegment = node.kind === "leaf" || node.kind === "ancestor";
    if (isSegment && size === SIZES.narrow) card.nextElementSibling.scrollIntoView({ block: "nearest" });
  }

  function activate(node) {
    if (node.kind === "group") params.set({ focus: formatFocus(node) });
    else if (node.kind === "folded") params.set({ generations: generations + GENERATIONS_STEP });
    else view.select(node.members[0]);
    if (!scene.contains(document.activeElement))
      scene.querySelector(".dag-node.leaf, .dag-node.group")?.focus({ preventScroll: true });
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

  function share() {
    params.set({ segment: view.selected.segmentId });
    const help = h(
      "p",
      { class: "muted" },
      "The link restores the selection, overlay, time range, epoch and zoom for anyone with access to the topic.",
    );
    openDialog({
      title: "Share this view",
      content: h("div", { class: "stack" }, help, codeBlock(location.href, "link")),
    });
  }

  function save() {
    download(
      `${topic.shortName}-epoch-${view.epoch}.svg`,
      exportSvg(scene, layoutSize(layout, size), color("surface")),
      "image/svg+xml",
    );
  }
}
