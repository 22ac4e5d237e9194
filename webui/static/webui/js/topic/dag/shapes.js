/** Draw the nodes and edges of a layout as SVG. Sizes are in pixels at a zoom of 1. */

import { format, svg } from "../../kit/index.js";

const LEAF_WIDTH = 220;
const ANCESTOR_WIDTH = 100;
const NODE_HEIGHT = 42;
const GAP = 40;
const ROW_HEIGHT = 50;
const PADDING = 10;
const METER_WIDTH = 154;
const ARROW_LENGTH = 7;
const COLUMN_WIDTH = ANCESTOR_WIDTH + GAP;
const EXPORTED_STYLES = [
  "fill",
  "stroke",
  "stroke-width",
  "stroke-dasharray",
  "font-family",
  "font-size",
  "font-weight",
  "text-anchor",
];

export const layoutSize = ({ columns, rows }) => ({
  width: (columns - 1) * COLUMN_WIDTH + LEAF_WIDTH,
  height: rows * ROW_HEIGHT,
});
export const generationsThatFit = (widthPx) => Math.max(1, Math.round((widthPx - LEAF_WIDTH) / COLUMN_WIDTH));

const shorten = (text, length) =>
  text.length > length ? `${text.slice(0, length - 1).toWellFormed()}…` : text;
const label = (x, y, className, ...content) => svg("text", { x, y, class: className }, content);

export function drawEdge({ from, to }, highlighted) {
  const [x1, y1] = [from.column * COLUMN_WIDTH + ANCESTOR_WIDTH, from.row * ROW_HEIGHT];
  const [x2, y2] = [to.column * COLUMN_WIDTH - ARROW_LENGTH, to.row * ROW_HEIGHT];
  // The straight part runs in the row of the narrower node, which no other node occupies.
  const bend = GAP - ARROW_LENGTH;
  const bendX = from.end - from.start < to.end - to.start ? x2 - bend : x1;
  return svg(
    "g",
    { key: `${from.key} ${to.key}`, class: `dag-edge ${from.kind} ${highlighted ? "related" : ""}` },
    svg("path", {
      d: `M${x1},${y1} H${bendX} c${bend / 2},0 ${bend / 2},${y2 - y1} ${bend},${y2 - y1} H${x2}`,
    }),
    svg("polygon", { points: `${x2},${y2 - 4} ${x2 + ARROW_LENGTH},${y2} ${x2},${y2 + 4}` }),
  );
}

/** @param {import("./overlays.js").Reading} reading */
export function drawNode(node, reading, { highlighted, ...attributes }) {
  const isWide = node.kind === "leaf" || node.kind === "group";
  const box = { width: isWide ? LEAF_WIDTH : ANCESTOR_WIDTH, height: NODE_HEIGHT, rx: 8 };
  return svg(
    "g",
    {
      key: node.key,
      class: `dag-node ${node.kind} ${(isWide && reading.tone) || ""} ${highlighted ? "related" : ""}`,
      style: { translate: `${node.column * COLUMN_WIDTH}px ${node.row * ROW_HEIGHT - NODE_HEIGHT / 2}px` },
      role: "button",
      tabindex: 0,
      ...attributes,
    },
    svg("title", {}, describe(node, reading)),
    node.kind === "group" && svg("rect", { ...box, class: "box", x: 3, y: 3 }),
    svg("rect", { ...box, class: "box" }),
    isWide ? wideContent(node, reading) : smallContent(node, reading),
  );
}

function describe(node, { value, note, brief }) {
  const { kind, members } = node;
  const name = `Segment ${members[0].segmentId}`;
  const parts = {
    folded: [`Show more of ${format.count(members.length, "earlier segment")}`],
    group: [`Expand ${format.count(members.length, "segment")}`, format.hashRange(node), note],
    ancestor: [name, format.hashRange(node), members[0].state.toLowerCase(), brief],
    leaf: [name, format.hashRange(node), value, note],
  };
  return parts[kind].filter(Boolean).join(", ");
}

function smallContent(node, { brief }) {
  if (node.kind === "folded")
    return [
      label(PADDING, 18, "strong", `${format.number(node.members.length)} earlier`),
      label(PADDING, 33, "", "Show more"),
    ];
  const [{ segmentId, state }] = node.members;
  return [
    label(PADDING, 18, "strong", `#${segmentId}`),
    label(ANCESTOR_WIDTH - 8, 18, "end", state.toLowerCase()),
    label(PADDING, 33, "", brief ? shorten(brief, 13) : format.hashRange(node)),
  ];
}

function wideContent(node, { value, note = "", fill, tick }) {
  const isGroup = node.kind === "group";
  const name = isGroup ? format.count(node.members.length, "segment") : `#${node.members[0].segmentId}`;
  const bar = { x: PADDING, y: 27, height: 6, rx: 3 };
  const right = LEAF_WIDTH - PADDING;
  return [
    label(
      PADDING,
      18,
      "",
      svg("tspan", { class: "strong" }, name),
      svg("tspan", { dx: 8 }, format.hashRange(node)),
    ),
    isGroup ? fill !== undefined && label(right, 18, "end", "max") : label(right, 18, "strong end", value),
    fill === undefined
      ? label(PADDING, 33, "", shorten(note, 32))
      : [
          svg("rect", { ...bar, class: "track", width: METER_WIDTH }),
          svg("rect", { ...bar, class: "fill", width: METER_WIDTH * Math.min(fill, 1) }),
          tick &&
            svg("rect", { class: "tick", x: PADDING + METER_WIDTH * tick, y: 24, width: 1, height: 12 }),
          label(right, 34, "end", note),
        ],
  ];
}

/** Return a drawing as an SVG document that needs no stylesheet. */
export function exportSvg(scene, { width, height }, background) {
  function copy(element) {
    if (!(element instanceof Element)) return element.data;
    const style = getComputedStyle(element);
    const geometry = [...element.attributes].filter(({ name }) =>
      /^(d|dx|x|y|rx|width|height|points)$/.test(name),
    );
    return svg(
      element.localName,
      {
        ...Object.fromEntries(geometry.map(({ name, value }) => [name, value])),
        ...Object.fromEntries(EXPORTED_STYLES.map((name) => [name, style.getPropertyValue(name)])),
        transform: element.style.translate
          ? `translate(${element.style.translate.replaceAll("px", "")})`
          : null,
      },
      [...element.childNodes].map(copy),
    );
  }
  const frame = { x: -PADDING, y: -PADDING, width: width + 2 * PADDING, height: height + 2 * PADDING };
  const image = svg(
    "svg",
    { viewBox: Object.values(frame).join(" "), width: frame.width, height: frame.height },
    svg("rect", { ...frame, fill: background }),
    copy(scene),
  );
  return new XMLSerializer().serializeToString(image);
}
