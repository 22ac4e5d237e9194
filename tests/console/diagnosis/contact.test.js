import assert from "node:assert/strict";
import { test } from "node:test";
import { isWebAddress } from "../../../webui/static/webui/js/diagnosis/contact.js";

test("only HTTP and HTTPS become links", () => {
  for (const text of ["https://wiki.example/a?b=c", "HTTP://wiki"]) assert.ok(isWebAddress(text), text);
  for (const text of ["javascript:alert(1)//https://a", "data:,a", "//a.example", "https://", "https://[a"])
    assert.ok(!isWebAddress(text), text);
});
