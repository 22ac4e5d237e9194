import assert from "node:assert/strict";
import { test } from "node:test";
import { nameReasons } from "../../../webui/static/webui/js/classic/advice.js";
import { listNotices } from "../../../webui/static/webui/js/classic/list.js";

const describe = (reachable) =>
  listNotices([{ cluster: "east", reachable, unknownTopics: 2, notices: [] }])
    .map(({ text }) => text)
    .join(" ");

test("a name without partitions is listed as a leftover", () => {
  assert.equal(nameReasons({ partitionCount: 0, reasons: null }), "Only the name is left");
  assert.equal(nameReasons({ partitionCount: null, reasons: null }), "");
});

test("unknown figures are blamed on unloaded topics only while the cluster is reachable", () => {
  assert.match(describe(true), /unloaded/);
  assert.match(describe(false), /Cluster east is unreachable/);
  assert.doesNotMatch(describe(false), /unloaded/);
});

test("a stray topic is listed with its loss", () => {
  assert.equal(nameReasons({ partitionCount: 2, reasons: [], loss: { summary: "Lost" } }), "Messages lost");
});
