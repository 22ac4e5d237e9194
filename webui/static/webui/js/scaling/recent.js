/** The topics that were split or merged last, each with a drawing of that operation. */

import { api, config, h, poll, render, resourceName, svg, timestamp, topicUrl } from "../kit/index.js";
import { topicName } from "./columns.js";
import { describeOperation } from "./sentences.js";

const MAX_TOPICS = 3;
const MAX_ROWS = 3;
const INTERVAL_MS = 10_000;
const [NODE_WIDTH, NODE_HEIGHT, EDGE_WIDTH, ROW_HEIGHT] = [46, 16, 22, 20];
const [WIDTH, HEIGHT] = [2 * NODE_WIDTH + EDGE_WIDTH, MAX_ROWS * ROW_HEIGHT];

export function mountRecentScaling(element) {
  const query = { namespace: config.namespace, status: "SUCCEEDED", latestPerTopic: true, limit: MAX_TOPICS };
  const empty = () => h("p", { class: "muted" }, "No topic has been split or merged yet.");

  poll({
    element,
    load: () => api.get("scalable-operations", query),
    show: ({ operations }) => render(element, operations.length > 0 ? operations.map(tile) : empty()),
    intervalMs: INTERVAL_MS,
  });
}

/** @param {Api.Operation} operation */
function tile(operation) {
  const name = topicName(operation);
  return h(
    "div",
    { class: "recent-topic", key: name },
    drawOperation(operation),
    h(
      "div",
      { class: "grow" },
      resourceName(name, topicUrl(name)),
      h("p", { class: "small" }, `${describeOperation(operation)} · `, timestamp(operation.finishedAtMs)),
    ),
  );
}

/** @param {Api.Operation} operation */
function drawOperation({ plan }) {
  const parents = layOutColumn(plan.parentIds);
  const children = layOutColumn(plan.children.map((child) => child.segmentId));

  return svg(
    "svg",
    { class: "small-dag", "aria-hidden": true, width: WIDTH, height: HEIGHT },
    parents.map((parent) => children.map((child) => drawEdge(parent.y, child.y))),
    parents.map((node) => drawNode(node, 0, "ancestor")),
    children.map((node) => drawNode(node, NODE_WIDTH + EDGE_WIDTH, "leaf")),
  );
}

/** Centre the segments in a column. The last box counts those that do not fit. */
function layOutColumn(segmentIds) {
  const named = segmentIds.length > MAX_ROWS ? segmentIds.slice(0, MAX_ROWS - 1) : segmentIds;
  const labels = named.map((segmentId) => `#${segmentId}`);
  if (named.length < segmentIds.length) labels.push(`+${segmentIds.length - named.length}`);

  const firstY = (HEIGHT - (labels.length - 1) * ROW_HEIGHT) / 2;
  return labels.map((label, row) => ({ label, y: firstY + row * ROW_HEIGHT }));
}

function drawEdge(fromY, toY) {
  const [bend, rise] = [EDGE_WIDTH / 2, toY - fromY];
  return svg("path", { d: `M${NODE_WIDTH},${fromY} c${bend},0 ${bend},${rise} ${EDGE_WIDTH},${rise}` });
}

function drawNode({ label, y }, x, kind) {
  return svg(
    "g",
    { class: kind },
    svg("rect", { x, y: y - NODE_HEIGHT / 2, width: NODE_WIDTH, height: NODE_HEIGHT, rx: 4 }),
    svg("text", { x: x + NODE_WIDTH / 2, y: y + 3.5 }, label),
  );
}
