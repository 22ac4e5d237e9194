import assert from "node:assert/strict";
import { test } from "node:test";
import {
  describeHandled,
  describeSkipped,
  noteHandled,
} from "../../../webui/static/webui/js/messages/handling.js";

test("a discarded dead letter is never said to be redriven", () => {
  const [discarded, redriven, waiting] = [0, 1, 2].map((offset) => ({ segmentId: 0, offset }));
  noteHandled({
    messages: [discarded, redriven, waiting],
    handled: { "0:0": "discarded", "0:1": "redriven" },
  });

  assert.match(describeHandled(discarded), /was discarded/);
  assert.equal(describeHandled(waiting), undefined);
  assert.equal(describeSkipped([discarded, waiting], 1), "Skipped 1 that had already been discarded.");
  assert.match(describeSkipped([redriven, waiting], 2), /redriven or discarded/);
});
