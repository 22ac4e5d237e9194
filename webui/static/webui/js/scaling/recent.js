/** The topics that were split or merged last, each with a small DAG. */

import { api, config, format, h, poll, render, svg, timestamp, topicUrl } from "../kit/index.js";
import { layOut } from "../topic/dag/layout.js";
import { FULL_RANGE, Lineage } from "../topic/dag/lineage.js";
import { topicName } from "./columns.js";
import { describeOperation } from "./sentences.js";

const MAX_TOPICS = 3;
const PRUNED_SEGMENTS = 30;
const INTERVAL_MS = 10_000;
const VIEW = { focus: FULL_RANGE, pinned: [], maxRows: 8, maxColumns: 4 };
const [NODE_WIDTH, NODE_HEIGHT, COLUMN_WIDTH, ROW_HEIGHT] = [46, 16, 68, 20];

export function mountRecentScaling(element) {
  /** By operation id. A lineage can be large, so it is loaded only when its topic has scaled again. */
  let lineages = new Map();

  async function load() {
    const query = {
      namespace: config.namespace,
      status: "SUCCEEDED",
      latestPerTopic: true,
      limit: MAX_TOPICS,
    };
    const { operations } = await api.get("scalable-operations", query);
    /**
     * @returns {Promise<[operationId: any, lineage: any]>}
     * @param {Api.Operation} operation
     */
    const entry = async (operation) => [
      operation.operationId,
      lineages.get(operation.operationId) ?? (await loadLineage(operation)),
    ];
    lineages = new Map(await Promise.all(operations.map(entry)));
    return operations.map((operation) => [operation, lineages.get(operation.operationId)]);
  }

  function show(entries) {
    const drawn = entries
      .filter(([, lineage]) => lineage)
      .map(([operation, lineage]) => tile(operation, lineage));
    const text = "No topic has been split or merged yet.";
    render(element, drawn.length > 0 ? drawn : h("p", { class: "muted" }, text));
  }

  poll({ element, load, show, intervalMs: INTERVAL_MS });
}

/**
 * Return null if the topic has just been deleted.
 * @param {Api.Operation} operation
 */
async function loadLineage(operation) {
  try {
    return await api.get(api.path("scalable", topicName(operation), "lineage"), { pruned: PRUNED_SEGMENTS });
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/** @param {Api.Operation} operation @param {Api.Lineage} lineage */
function tile(operation, { epoch, nodes }) {
  const name = topicName(operation);
  const active = format.count(nodes.filter(({ state }) => state === "ACTIVE").length, "active segment");
  const lineage = new Lineage(new Map(nodes.map((node) => [node.segmentId, { ...node, ...node.hashRange }])));
  return h(
    "div",
    { class: "recent-topic", key: name },
    h("a", { class: "truncate", href: topicUrl(name), title: name }, name),
    h(
      "p",
      { class: "muted small" },
      `${describeOperation(operation)} · `,
      timestamp(operation.finishedAtMs),
      ` · ${active}`,
    ),
    drawDag(layOut(lineage, { ...VIEW, epoch }), `Segment DAG of ${name}, with ${active}`),
  );
}

function drawDag({ nodes, edges, columns, rows }, label) {
  const [width, height] = [(columns - 1) * COLUMN_WIDTH + NODE_WIDTH, rows * ROW_HEIGHT];
  return svg(
    "svg",
    {
      class: "small-dag",
      role: "img",
      "aria-label": label,
      width,
      height,
      viewBox: `0 0 ${width} ${height}`,
    },
    edges.map(drawEdge),
    nodes.map(drawNode),
  );
}

function drawEdge({ from, to }) {
  const [x1, x2] = [from.column * COLUMN_WIDTH + NODE_WIDTH, to.column * COLUMN_WIDTH];
  const [y1, rise] = [from.row * ROW_HEIGHT, (to.row - from.row) * ROW_HEIGHT];
  const bend = COLUMN_WIDTH - NODE_WIDTH;
  // The straight part runs in the row of the narrower node, which no other node occupies.
  const bendX = from.generation > 0 && from.end - from.start < to.end - to.start ? x2 - bend : x1;
  return svg("path", {
    d: `M${x1},${y1} H${bendX} c${bend / 2},0 ${bend / 2},${rise} ${bend},${rise} H${x2}`,
  });
}

function drawNode({ kind, members, column, row }) {
  const [x, y] = [column * COLUMN_WIDTH, row * ROW_HEIGHT];
  const text = { folded: "earlier", group: `×${members.length}` }[kind] ?? `#${members[0].segmentId}`;
  return svg(
    "g",
    { class: kind },
    svg("rect", { x, y: y - NODE_HEIGHT / 2, width: NODE_WIDTH, height: NODE_HEIGHT, rx: 4 }),
    svg("text", { x: x + NODE_WIDTH / 2, y: y + 3.5 }, text),
  );
}
