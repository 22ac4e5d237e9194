import assert from "node:assert/strict";
import { test } from "node:test";
import { findConflicts } from "../../../webui/static/webui/js/kit/edits.js";

test("an edit conflicts only with a different change of the same field", () => {
  const shown = { allows: ["topics"], mode: "observe" };
  const edits = { allows: ["topics", "policies"] };

  assert.deepEqual(findConflicts(shown, edits, { allows: [], mode: "observe" }), ["allows"]);
  assert.deepEqual(findConflicts(shown, edits, { allows: ["topics"], mode: "manage" }), []);
  assert.deepEqual(findConflicts(shown, edits, { allows: ["policies", "topics"] }), []);
});
