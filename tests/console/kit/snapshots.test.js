import assert from "node:assert/strict";
import { test } from "node:test";
import { beginRequest, canOverrule, Precondition } from "../../../webui/static/webui/js/kit/snapshots.js";

function load(snapshot, body = { rows: [{ name: "orders" }] }) {
  beginRequest({ path: "rows" }).finish(new Headers({ "X-Scalable-Snapshot": snapshot }), body);
  return body;
}

const sent = (request) => beginRequest({ method: "POST", ...request }).headers["X-Scalable-If-Unchanged"];
const sentBy = (precondition) => precondition.apply(async () => sent());

test("a dialog sends the snapshot of its row, whatever the page loads later", async () => {
  const [row] = load("old").rows;
  load("newer");
  const precondition = new Precondition({ seen: { ...row } });
  await precondition.preview(async () => load("preview"));

  assert.equal(await sentBy(precondition), "old");
  assert.equal(sent(), "preview");
  assert.equal(sent({ seen: row }), "old");
});

test("without a row, a dialog sends the snapshot of its first preview", async () => {
  load("page");
  const precondition = new Precondition({});
  await precondition.preview(async () => null);
  load("poll");
  assert.equal(await sentBy(precondition), "page");

  for (const snapshot of ["first", "second"]) await precondition.preview(async () => load(snapshot));
  assert.equal(await sentBy(precondition), "first");
});

test("the user can overrule a change, but not a recreation", async () => {
  const precondition = new Precondition({ seen: load("old") });
  const conflict = load("informed", { code: "change_conflict", fields: { gone: false } });
  assert.ok(canOverrule(conflict));
  assert.ok(!canOverrule(load("informed", { code: "change_conflict", fields: { gone: true } })));

  precondition.accept(conflict);
  assert.equal(await sentBy(precondition), "informed");
});
