import assert from "node:assert/strict";
import { test } from "node:test";
import { csvLine } from "../../../webui/static/webui/js/kit/csv.js";

test("a negative number stays a number, and a formula is guarded", () => {
  assert.equal(csvLine([-1e-7, "-3.5", "-3,5"]), '"-1e-7","-3.5","-3,5"\r\n');
  assert.equal(csvLine(["-3+A1", "-3\n", "+7"]), `"'-3+A1","'-3\n","'+7"\r\n`);
});
