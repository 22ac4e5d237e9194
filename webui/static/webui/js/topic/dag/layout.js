/**
 * Fold the DAG to a readable size and place it on a grid.
 * A node's column is its generation.
 * Its row is the rank of its range among the boundaries in view, so nodes never overlap.
 * The partitions of a migrated topic all have the same range, so they share a column and divide its rows.
 *
 * @typedef {object} GraphNode
 * @property {"leaf"|"group"|"ancestor"|"folded"} kind A leaf is active at the epoch in view, and a group
 *   holds adjacent leaves.
 * @property {string} key
 * @property {object[]} members The segments that the node represents.
 * @property {number} [earlier] How many sealed segments a group hides.
 * @property {number} start
 * @property {number} end
 * @property {number} column
 * @property {number} row
 */

import { contains, FULL_RANGE, overlaps, wasActive } from "./lineage.js";

const PINNED_RELATIVES = 2;
const MAX_PARTITIONS = 8;
const MAX_GROUPS = 12;

/**
 * @param {object} lineage
 * @param {{epoch: number, focus: {start: number, end: number}, selected?: object, maxLeaves: number,
 *   generations: number, relatives?: number}} view
 * @returns {{nodes: GraphNode[], edges: {from: GraphNode, to: GraphNode}[], columns: number, rows: number}}
 */
export function layOut(
  lineage,
  { epoch, focus, selected, maxLeaves, generations, relatives = PINNED_RELATIVES },
) {
  const inView = lineage.segments.filter(
    (segment) => segment.createdAtEpoch <= epoch && overlaps(segment, focus),
  );
  const { active = [], sealed = [] } = Object.groupBy(inView, (segment) =>
    wasActive(segment, epoch) ? "active" : "sealed",
  );
  const leaves = groupLeaves(
    active.sort((a, b) => a.start - b.start),
    selected,
    maxLeaves,
  );
  const pinned = selected ? lineage.relatives(selected, relatives) : new Set();
  const bounds = (range) => [Math.max(range.start, focus.start), Math.min(range.end, focus.end) + 1];
  const cuts = new Set(leaves.flatMap(bounds));
  const maxCuts = Math.max(cuts.size, Math.min(maxLeaves, MAX_GROUPS)) + generations;
  const nodeBySegment = new Map(leaves.flatMap((node) => node.members.map((member) => [member, node])));
  const targets = (segment) =>
    [...new Set(lineage.children(segment).map((child) => nodeBySegment.get(child)))].filter(Boolean);
  /** @type {object[]} */
  const ancestors = [];
  const folded = [];
  const partitions = inView.filter(
    (segment) => segment.createdAtEpoch === 0 && contains(segment, FULL_RANGE),
  );
  const isPartition = (node) =>
    partitions.length > 1 && node.members.every((member) => partitions.includes(member));
  const inSequence = (a, b) => overlaps(a, b) && !(isPartition(a) && isPartition(b));

  for (const segment of sealed.toReversed()) {
    const ancestor = toNode("ancestor", [segment]);
    const group = leaves.find((node) => node.kind === "group" && contains(node, segment));
    const age =
      1 + Math.max(0, ...ancestors.filter((node) => inSequence(node, ancestor)).map((node) => node.age));
    const fits =
      age <= generations && cuts.size + bounds(segment).filter((cut) => !cuts.has(cut)).length <= maxCuts;
    // Folding one segment saves no space.
    const wouldFoldAlone = segment === sealed[0] && folded.length === 0;
    if (partitions.length > MAX_PARTITIONS && isPartition(ancestor) && segment !== selected) {
      folded.push(segment);
    } else if (pinned.has(segment) || (!group && (fits || wouldFoldAlone) && targets(segment).length > 0)) {
      ancestors.unshift({ ...ancestor, age });
      nodeBySegment.set(segment, ancestors[0]);
      for (const cut of bounds(segment)) cuts.add(cut);
    } else if (group) {
      nodeBySegment.set(segment, group);
      group.earlier = (group.earlier ?? 0) + 1;
    } else {
      folded.push(segment);
    }
  }

  if (folded.length > 0) {
    ancestors.unshift({ kind: "folded", key: "folded", members: folded, ...focus });
    for (const cut of bounds(focus)) cuts.add(cut);
  }
  ancestors.forEach((node, index) => {
    node.column =
      1 +
      Math.max(
        -1,
        ...ancestors
          .slice(0, index)
          .filter((other) => inSequence(other, node))
          .map((other) => other.column),
      );
  });
  const lastColumn = 1 + Math.max(-1, ...ancestors.map((node) => node.column));
  const ranks = [...cuts].sort((a, b) => a - b);
  const nodes = [...ancestors, ...leaves];
  const stacked = nodes.filter(isPartition);
  const ranges = Math.max(1, ranks.length - 1);
  const rows = Math.max(ranges, stacked.length);
  for (const node of nodes) {
    const [first, last] = bounds(node).map((cut) => ranks.indexOf(cut));
    node.row = stacked.includes(node)
      ? stacked.indexOf(node) + (1 + rows - stacked.length) / 2
      : (first + last + rows - ranges) / 2;
    node.column ??= lastColumn;
  }
  const edges = ancestors.flatMap((from) =>
    [...new Set(from.members.flatMap(targets))].map((to) => ({ from, to })),
  );
  return { nodes, edges, columns: lastColumn + 1, rows };
}

/** Combine adjacent segments if there are too many. The selected segment keeps its own node. */
function groupLeaves(segments, selected, maxLeaves) {
  const size =
    segments.length <= maxLeaves ? 1 : Math.ceil(segments.length / (Math.min(maxLeaves, MAX_GROUPS) - 2));
  const runs = [];
  segments.forEach((segment, index) => {
    if (index % size === 0 || segment === selected || segments[index - 1] === selected) runs.push([]);
    runs.at(-1).push(segment);
  });
  return runs.map((members) => toNode(members.length > 1 ? "group" : "leaf", members));
}

function toNode(kind, members) {
  const key = `${kind === "group" ? "group" : "segment"}-${members[0].segmentId}`;
  return { kind, key, members, start: members[0].start, end: members.at(-1).end };
}
