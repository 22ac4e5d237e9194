import assert from "node:assert/strict";
import { test } from "node:test";
import { describeRule } from "../../../webui/static/webui/js/scaling/rules.js";

test("an operation's reason is put into words, unless a user wrote it", () => {
  assert.equal(describeRule("cold"), "The load was low");
  assert.equal(describeRule("constructor"), "constructor");
});
