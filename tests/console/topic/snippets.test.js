import assert from "node:assert/strict";
import { test } from "node:test";
import { pulsarSnippets } from "../../../webui/static/webui/js/develop/pulsar_snippets.js";
import { stubPage } from "../page.js";

stubPage();

test("the set-up of Pulsar's Python client names a Python that can install it", () => {
  const setUp = pulsarSnippets("acme/shop/orders", { isTyped: false }).pulsar["Set up"];

  assert.match(setUp, /Python 3\.14.*\npip install pulsar-client/);
});
