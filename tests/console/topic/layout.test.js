import assert from "node:assert/strict";
import { test } from "node:test";
import { layOut } from "../../../webui/static/webui/js/topic/dag/layout.js";
import { FULL_RANGE, Lineage } from "../../../webui/static/webui/js/topic/dag/lineage.js";

/** Split and merge at random, and yield the layout after each step. */
function* randomLayouts() {
  let seed = 1;
  function random(limit) {
    seed = (seed * 48271) % 2147483647;
    return seed % limit;
  }

  const all = new Map();
  function add(start, end, createdAtEpoch) {
    const segment = { segmentId: all.size, start, end, createdAtEpoch, state: "ACTIVE" };
    all.set(segment.segmentId, segment);
    return segment;
  }

  const active = [add(0, 65535, 0)];
  for (let epoch = 1; epoch <= 200; epoch++) {
    const index = random(active.length);
    const { start, end } = active[index];
    const middle = (start + end) >> 1;
    const merges = active[index + 1] && (start === end || random(9) < 4);
    const parents = merges
      ? active.splice(index, 2, add(start, active[index + 1].end, epoch))
      : active.splice(index, 1, add(start, middle, epoch), add(middle + 1, end, epoch));
    for (const parent of parents) Object.assign(parent, { state: "PRUNED", sealedAtEpoch: epoch });

    const pinned = [all.get(random(all.size)), all.get(random(all.size)), all.get(0)];
    const options = { epoch, pinned, focus: FULL_RANGE, maxRows: 12, maxColumns: 2 + random(4) };
    yield { options, ...layOut(new Lineage(all), options) };
  }
}

const layouts = [...randomLayouts()];

test("every edge leads to a later column", () => {
  for (const { from, to } of layouts.flatMap((layout) => layout.edges)) assert.ok(from.column < to.column);
});

test("the graph fits its grid", () => {
  for (const { rows, columns, options } of layouts) {
    assert.ok(rows <= options.maxRows && columns <= options.maxColumns);
  }
});

test("no two nodes overlap", () => {
  for (const { nodes } of layouts) {
    for (const [index, node] of nodes.entries()) {
      const inColumn = nodes.slice(index + 1).filter((other) => other.column === node.column);
      assert.ok(inColumn.every((other) => Math.abs(other.row - node.row) >= 0.999));
    }
  }
});

test("the selected segment and the pinned ancestors have their own nodes", () => {
  for (const { nodes, options } of layouts) {
    const [selected, ...others] = options.pinned;
    const ancestors = others.filter((segment) => segment.sealedAtEpoch <= options.epoch);
    for (const { segmentId } of [selected, ...ancestors]) {
      assert.ok(nodes.some((node) => node.key === `segment-${segmentId}`));
    }
  }
});

test("the pinned first segment is never folded alone", () => {
  for (const folded of layouts.flatMap(({ nodes }) => nodes.filter((node) => node.kind === "folded"))) {
    assert.notDeepEqual(
      folded.members.map((member) => member.segmentId),
      [0],
    );
  }
});

test("a split stays in view when later merges fill the columns", () => {
  const segments = new Map();
  function add(start, end, createdAtEpoch, parents) {
    for (const parent of parents) Object.assign(parent, { state: "SEALED", sealedAtEpoch: createdAtEpoch });
    segments.set(segments.size, { segmentId: segments.size, start, end, createdAtEpoch, state: "ACTIVE" });
    return segments.get(segments.size - 1);
  }

  let [epoch, first] = [0, add(0, 65535, 0, [])];
  const others = [];
  while (++epoch <= 6) {
    others.push(add((first.end + 1) / 2, first.end, epoch, [first]));
    first = add(0, (first.end - 1) / 2, epoch, [first]);
  }
  for (const other of others.toReversed()) first = add(0, other.end, epoch++, [first, other]);

  const lineage = new Lineage(segments);
  const { listed } = layOut(lineage, {
    epoch,
    pinned: [first],
    focus: FULL_RANGE,
    maxRows: 6,
    maxColumns: 5,
  });
  assert.deepEqual([listed[0].members[0].sealedAtEpoch, lineage.ending(listed[0].members[0])], [6, "split"]);
});
