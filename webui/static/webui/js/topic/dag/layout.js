/**
 * Fold the DAG until it fits a grid, and place it there. Nothing is ever scaled down.
 *
 * The active segments are in the last column, and each generation of ancestors is one column further left.
 * A node's row is the rank of its range among the boundaries in view, so nodes never overlap.
 * The first column is a list of the rest: the pinned segments, and one node for all the others.
 *
 * @typedef {object} GraphNode
 * @property {"leaf"|"group"|"ancestor"|"folded"} kind A leaf is active at the epoch in view, and a group
 *   holds adjacent leaves.
 * @property {string} key
 * @property {object[]} members The segments that the node represents.
 * @property {number} start
 * @property {number} end
 * @property {number} generation How many columns the node is left of the leaves.
 * @property {number} [earlier] How many sealed segments a group hides.
 * @property {number} [column]
 * @property {number} [row]
 *
 * @typedef {object} Layout
 * @property {GraphNode[]} nodes
 * @property {{from: GraphNode, to: GraphNode}[]} edges
 * @property {GraphNode[]} listed The nodes of the list in the first column, from top to bottom.
 * @property {number} columns
 * @property {number} rows
 */

import { contains, FULL_RANGE, overlaps, wasActive } from "./lineage.js";

const MAX_LISTED = 8;
const LIST_SPACING_ROWS = 1.5;

/**
 * @param {import("./lineage.js").Lineage} lineage
 * @param {object} view
 * @param {number} view.epoch
 * @param {{start: number, end: number}} view.focus
 * @param {object[]} view.pinned The segments that should have a node of their own, most important first.
 *   Among the leaves, only the first counts.
 * @param {number} view.maxRows At least 4.
 * @param {number} view.maxColumns At least 2.
 * @returns {Layout}
 */
export function layOut(lineage, { epoch, focus, pinned, maxRows, maxColumns }) {
  const inView = lineage.segments.filter(
    (segment) => segment.createdAtEpoch <= epoch && overlaps(segment, focus),
  );
  const { active = [], sealed = [] } = Object.groupBy(inView, (segment) =>
    wasActive(segment, epoch) ? "active" : "sealed",
  );
  active.sort((a, b) => a.start - b.start);

  function fold(generations) {
    const leaves = groupLeaves(active, pinned[0], maxRows);
    const drawn = drawAncestors(lineage, sealed, leaves, { focus, generations, maxRows });
    return {
      ...drawn,
      leaves,
      listed: listTheRest(drawn, [...pinned, ...lastSplit(lineage, drawn)], maxRows),
    };
  }
  // The list needs a column of its own.
  const unlisted = fold(maxColumns - 1);
  const { leaves, ancestors, listed, cuts, childNodes } =
    unlisted.listed.length === 0 ? unlisted : fold(maxColumns - 2);

  const generations = Math.max(0, ...ancestors.map((node) => node.generation));
  const columns = generations + (listed.length > 0 ? 2 : 1);
  const ranks = [...cuts].sort((a, b) => a - b);
  const ranges = ranks.length - 1;
  const listRows = Math.min(maxRows, Math.floor(listed.length * LIST_SPACING_ROWS));
  const rows = Math.max(1, ranges, leaves.length, listRows);

  for (const node of [...ancestors, ...leaves]) {
    const [first, last] = bounds(node, focus).map((cut) => ranks.indexOf(cut));
    node.row = (first + last + rows - ranges) / 2;
    node.column = columns - 1 - node.generation;
  }
  placeInList(listed, rows);
  // Before its migration, all the partitions of a topic have the same range.
  if (leaves.length > ranges) placeInList(leaves, rows);

  const edges = [...listed, ...ancestors].flatMap((from) => {
    const targets = new Set(from.members.flatMap(childNodes).filter(Boolean));
    return [...targets].map((to) => ({ from, to }));
  });
  return { nodes: [...listed, ...ancestors, ...leaves], edges, listed, columns, rows };
}

/** Combine adjacent segments into as few groups as needed. The selected segment keeps its own node. */
function groupLeaves(segments, selected, maxRows) {
  // Taking the selected segment out of its group can add two nodes.
  const runCount = segments.length <= maxRows ? segments.length : maxRows - 2;
  const runOf = (index) => Math.floor((index * runCount) / segments.length);

  const runs = [];
  segments.forEach((segment, index) => {
    const startsRun = runOf(index) !== runOf(index - 1);
    if (startsRun || segment === selected || segments[index - 1] === selected) runs.push([]);
    runs.at(-1).push(segment);
  });
  return runs.map((members) => toNode(members.length > 1 ? "group" : "leaf", members));
}

/**
 * Give nodes to the newest sealed segments, as far as the columns and rows allow.
 * A segment gets one only if all its children have one, so the drawn part of the graph has no gaps.
 */
function drawAncestors(lineage, sealed, leaves, { focus, generations, maxRows }) {
  const nodeBySegment = new Map(leaves.flatMap((node) => node.members.map((member) => [member, node])));
  // Most of an old topic's segments ended before the first drawn one began, so none of their children is drawn.
  let firstEpoch = Math.min(...leaves.map((node) => firstCreation(node.members)));
  function childNodes(segment) {
    if (segment.sealedAtEpoch < firstEpoch) return [];
    const children = lineage.children(segment).filter((child) => overlaps(child, focus));
    return children.map((child) => nodeBySegment.get(child));
  }
  const cuts = new Set(leaves.flatMap((node) => bounds(node, focus)));
  const hasPartitions = sealed.filter(isPartition).length > 1;
  const [ancestors, grouped, folded] = [[], [], []];

  for (const segment of sealed.toReversed()) {
    const children = childNodes(segment);
    if (children.length === 0 || children.includes(undefined) || (hasPartitions && isPartition(segment))) {
      folded.push(segment);
      continue;
    }

    const [group] = children;
    if (group.kind === "group" && contains(group, segment) && children.every((node) => node === group)) {
      group.earlier = (group.earlier ?? 0) + 1;
      nodeBySegment.set(segment, group);
      firstEpoch = Math.min(firstEpoch, segment.createdAtEpoch);
      grouped.push(segment);
      continue;
    }

    const generation = 1 + Math.max(...children.map((node) => node.generation));
    const newCuts = bounds(segment, focus).filter((cut) => !cuts.has(cut));
    if (generation > generations || cuts.size + newCuts.length > maxRows + 1) {
      folded.push(segment);
      continue;
    }

    ancestors.unshift({ ...toNode("ancestor", [segment]), generation });
    nodeBySegment.set(segment, ancestors[0]);
    firstEpoch = Math.min(firstEpoch, segment.createdAtEpoch);
    for (const cut of newCuts) cuts.add(cut);
  }
  return { ancestors, grouped, folded: folded.reverse(), cuts, childNodes };
}

/** After a burst, merges fill the columns. Return the segment that was split last, unless a split is drawn. */
function lastSplit(lineage, { ancestors, folded }) {
  const wasSplit = (segment) => lineage.ending(segment) === "split";
  if (ancestors.some((node) => wasSplit(node.members[0]))) return [];

  const newest = folded.toSorted((a, b) => b.sealedAtEpoch - a.sealedAtEpoch).find(wasSplit);
  return newest ? [newest] : [];
}

/** Return nodes for the pinned segments that have none yet, and one for the remaining folded segments. */
function listTheRest({ grouped, folded }, pinned, maxRows) {
  const room = Math.min(MAX_LISTED, maxRows - 1);
  const hidden = new Set([...grouped, ...folded]);
  const shown = new Set([...new Set(pinned)].filter((segment) => hidden.has(segment)).slice(0, room));
  const rest = folded.filter((segment) => !shown.has(segment));

  // Folding a single segment saves no space, and a few partitions are worth seeing side by side.
  const showsAll = rest.length <= 1 || (rest.every(isPartition) && shown.size + rest.length <= room);
  const nodes = [...shown, ...(showsAll ? rest : [])]
    .sort((a, b) => a.segmentId - b.segmentId)
    .map((segment) => toNode("ancestor", [segment]));
  return showsAll ? nodes : [...nodes, { ...toNode("folded", rest), key: "folded", ...FULL_RANGE }];
}

function placeInList(nodes, rows) {
  const spacing = Math.min(LIST_SPACING_ROWS, (rows - 1) / Math.max(1, nodes.length - 1));
  nodes.forEach((node, index) => {
    node.column = 0;
    node.row = rows / 2 + (index - (nodes.length - 1) / 2) * spacing;
  });
}

const firstCreation = (segments) =>
  segments.reduce((epoch, segment) => Math.min(epoch, segment.createdAtEpoch), Infinity);

const bounds = (range, focus) => [Math.max(range.start, focus.start), Math.min(range.end, focus.end) + 1];

/** A topic's first segment looks like a partition too, but is the only one. */
const isPartition = (segment) => segment.createdAtEpoch === 0 && contains(segment, FULL_RANGE);

/** @returns {GraphNode} */
function toNode(kind, members) {
  const key = `${kind === "group" ? "group" : "segment"}-${members[0].segmentId}`;
  return { kind, key, members, start: members[0].start, end: members.at(-1).end, generation: 0 };
}
