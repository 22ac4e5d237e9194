/** Draw the nodes and edges of a layout as SVG. Sizes are in pixels. */

import { format, svg } from "../../kit/index.js";

/** The widths of nodes and of the gap between columns, and the heights of nodes and rows. */
export const SIZES = {
  regular: { leaf: 228, ancestor: 104, gap: 34, node: 42, row: 50, isOneLine: false },
  compact: { leaf: 300, ancestor: 104, gap: 34, node: 18, row: 21, isOneLine: true },
  narrow: { leaf: 168, ancestor: 54, gap: 24, node: 26, row: 31, isOneLine: true },
};
const PADDING = 10;
const METER_WIDTH = 158;
const NOTE_WIDTH = 52;
const CHARACTER_WIDTH = 6;
const ARROW_LENGTH = 7;
/** Room for the strokes, and for the second box of a group. */
const MARGIN = 8;
const columnWidth = (size) => size.ancestor + size.gap;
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

export const layoutSize = ({ columns, rows }, size) => ({
  width: (columns - 1) * columnWidth(size) + size.leaf,
  height: rows * size.row,
});
export const columnsThatFit = (widthPx, size) =>
  Math.max(2, 1 + Math.floor((widthPx - MARGIN - size.leaf) / columnWidth(size)));

const shorten = (text, length) =>
  text.length > length ? `${text.slice(0, length - 1).toWellFormed()}…` : text;
const label = (x, y, className, ...content) => svg("text", { x, y, class: className }, content);

export function drawEdge({ from, to }, highlighted, size) {
  const [x1, y1] = [from.column * columnWidth(size) + size.ancestor, from.row * size.row];
  const [x2, y2] = [to.column * columnWidth(size) - ARROW_LENGTH, to.row * size.row];
  // The straight part runs in the row of the narrower node, which no other node occupies.
  // The nodes of the first column's list have no row of their own.
  const bend = size.gap - ARROW_LENGTH;
  const bendX = from.generation > 0 && from.end - from.start < to.end - to.start ? x2 - bend : x1;
  return svg(
    "g",
    { key: `${from.key} ${to.key}`, class: `dag-edge ${from.kind} ${highlighted ? "related" : ""}` },
    svg("path", {
      d: `M${x1},${y1} H${bendX} c${bend / 2},0 ${bend / 2},${y2 - y1} ${bend},${y2 - y1} H${x2}`,
    }),
    svg("polygon", { points: `${x2},${y2 - 4} ${x2 + ARROW_LENGTH},${y2} ${x2},${y2 + 4}` }),
  );
}

/** Join the listed segments to the folded node, which holds the generations that follow them. */
export function drawList(listed, size) {
  if (listed.length < 2 || listed.at(-1).kind !== "folded") return null;
  const path = `M${size.ancestor / 2},${listed[0].row * size.row} V${listed.at(-1).row * size.row}`;
  return svg("g", { key: "list", class: "dag-list" }, svg("path", { d: path }));
}

/** @param {import("./overlays.js").Reading} reading */
export function drawNode(node, reading, { highlighted, ...attributes }, size) {
  const isWide = node.kind === "leaf" || node.kind === "group";
  const box = { width: isWide ? size.leaf : size.ancestor, height: size.node, rx: size.isOneLine ? 5 : 8 };
  const contents = size.isOneLine ? [wideLine, smallLine] : [wideContent, smallContent];
  return svg(
    "g",
    {
      key: node.key,
      class: `dag-node ${node.kind} ${(isWide && reading.tone) || ""} ${reading.isBlocking ? "blocking" : ""} ${highlighted ? "related" : ""}`,
      style: { translate: `${node.column * columnWidth(size)}px ${node.row * size.row - size.node / 2}px` },
      role: "button",
      tabindex: 0,
      ...attributes,
    },
    svg("title", {}, describe(node, reading)),
    node.kind === "group" && svg("rect", { ...box, class: "box", x: 3, y: size.isOneLine ? 1 : 3 }),
    svg("rect", { ...box, class: "box" }),
    contents[isWide ? 0 : 1](node, reading, size),
  );
}

/** @param {any} node @param {import("./overlays.js").Reading} reading */
function describe(node, { value, note, brief, isBlocking }) {
  const { kind, members } = node;
  const name = `Segment ${members[0].segmentId}`;
  const parts = {
    folded: [`${format.count(members.length, "earlier segment")}. Show more`],
    group: [
      `Expand ${format.count(members.length, "segment")}`,
      node.earlier && `with ${node.earlier} earlier`,
      format.hashRange(node),
      note,
    ],
    ancestor: [name, format.hashRange(node), members[0].state.toLowerCase(), brief],
    leaf: [name, format.hashRange(node), value, note],
  };
  return [...parts[kind], isBlocking && kind === "ancestor" && "holds up its children"]
    .filter(Boolean)
    .join(", ");
}

/** @param {any} node @param {import("./overlays.js").Reading} reading */
function smallContent(node, { brief, isBlocking }, size) {
  if (node.kind === "folded")
    return [
      label(PADDING, 18, "strong", `${format.number(node.members.length)} earlier`),
      label(PADDING, 33, "", "Show more"),
    ];
  return [
    label(PADDING, 18, "strong", `#${node.members[0].segmentId}`),
    label(size.ancestor - 8, 18, "end", stateLabel(node, isBlocking)),
    label(PADDING, 33, "", brief ? shorten(brief, 13) : format.hashRange(node)),
  ];
}

function stateLabel({ members, isSplit }, isBlocking) {
  if (isBlocking) return "blocking";
  return isSplit ? "split" : members[0].state.toLowerCase();
}

function wideName({ kind, members, earlier }) {
  if (kind === "leaf") return `#${members[0].segmentId}`;
  return earlier ? `${format.number(members.length)} active` : format.count(members.length, "segment");
}

function meter({ fill, tick }, x, y, width) {
  const bar = { x, y, height: 6, rx: 3 };
  return [
    svg("rect", { ...bar, class: "track", width }),
    svg("rect", { ...bar, class: "fill", width: width * Math.min(fill, 1) }),
    tick && svg("rect", { class: "tick", x: x + width * tick, y: y - 3, width: 1, height: 12 }),
  ];
}

function wideContent(node, reading, size) {
  const { value, note = "", fill } = reading;
  const right = size.leaf - PADDING;
  return [
    label(
      PADDING,
      18,
      "",
      svg("tspan", { class: "strong" }, wideName(node)),
      svg("tspan", { dx: 8 }, format.hashRange(node)),
    ),
    node.kind === "group"
      ? node.earlier && label(right, 18, "end", `+${node.earlier} earlier`)
      : label(right, 18, "strong end", value),
    fill === undefined
      ? label(PADDING, 33, "", shorten(note, 32))
      : [meter(reading, PADDING, 27, METER_WIDTH), label(right, 34, "end", note)],
  ];
}

const baseline = (size) => size.node / 2 + 4;

/** @param {any} node @param {import("./overlays.js").Reading} reading */
function smallLine(node, { isBlocking }, size) {
  const { kind, members } = node;
  const [y, hasRoom] = [baseline(size), size !== SIZES.narrow];
  if (kind === "folded")
    return label(
      6,
      y,
      "strong",
      hasRoom ? `${format.number(members.length)} earlier…` : `+${members.length}`,
    );
  return [
    label(6, y, "strong", `#${members[0].segmentId}`),
    hasRoom && label(size.ancestor - 8, y, "end", stateLabel(node, isBlocking)),
  ];
}

function wideLine(node, reading, size) {
  const { value, note = "", fill } = reading;
  const [y, right, hasRoom] = [baseline(size), size.leaf - PADDING, size !== SIZES.narrow];
  const isGroup = node.kind === "group";
  const name = isGroup ? format.count(node.members.length, "segment") : wideName(node);
  const left = hasRoom ? 168 : isGroup ? 100 : 50;
  const hasMeter = fill !== undefined && (hasRoom || !isGroup);
  return [
    label(PADDING, y, "strong", name),
    hasRoom && label(92, y, "", format.hashRange(node)),
    hasMeter && meter(reading, left, size.node / 2 - 3, size.leaf - left - NOTE_WIDTH),
    label(right, y, "end", shorten(note || value, Math.floor((right - left) / CHARACTER_WIDTH))),
  ];
}

/** Return a drawing as an SVG document that needs no stylesheet. */
export function exportSvg(scene, { width, height }, background) {
  function copy(element) {
    if (!(element instanceof SVGElement)) return element.data;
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
    [...scene.children].map(copy),
  );
  return new XMLSerializer().serializeToString(image);
}
