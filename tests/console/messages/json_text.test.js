import assert from "node:assert/strict";
import { test } from "node:test";
import {
  findNodes,
  indentJson,
  leafPaths,
  nodeText,
  parseTree,
} from "../../../webui/static/webui/js/messages/json_text.js";

const LONG = "9007199254740993";

test("long numbers keep their digits", () => {
  assert.equal(nodeText(parseTree(`{ "id": ${LONG} }`)), `{"id":${LONG}}`);
});

test("indenting keeps repeated keys, and punctuation in strings", () => {
  assert.equal(indentJson('{"a":"{,\\":","a":[]}'), '{\n  "a": "{,\\":",\n  "a": []\n}');
});

test("text that is not JSON, or is nested too deeply, has no tree", () => {
  assert.equal(indentJson("{a}"), null);
  assert.equal(parseTree("{a}"), null);
  assert.equal(parseTree(`${"[".repeat(500)}1${"]".repeat(500)}`), null);
});

test("a path leads through every item of an array", () => {
  const tree = parseTree('{"items": [{"sku": "a"}, {"count": 2}, {"sku": "b"}], "total": 3}');

  const { nodes, isList } = findNodes(tree, ["items", "sku"]);

  assert.deepEqual(
    nodes.map((node) => nodeText(node)),
    ["a", "b"],
  );
  assert.equal(isList, true);
  assert.deepEqual(
    new Set(Array.from(leafPaths(tree), (path) => path.join("."))),
    new Set(["items.sku", "items.count", "total"]),
  );
});
