import assert from "node:assert/strict";
import { test } from "node:test";
import { rankResults } from "../../../webui/static/webui/js/shell/picker.js";

const RESULTS = [
  { label: "orders-eu: Messages", note: "Page" },
  { label: "Users", note: "Page" },
  { label: "orders-eu", note: "acme/shop" },
  { label: "orders", note: "acme/shop" },
  { label: "users", note: "acme/shop" },
];

test("an exact name comes before the shortcuts that only contain it", () => {
  const first = (text) => rankResults(RESULTS, text)[0].label;

  assert.deepEqual(["orders", "ORDERS", "acme/shop/orders"].map(first), ["orders", "orders", "orders"]);
  assert.deepEqual(["users", "Users"].map(first), ["users", "Users"]);
  assert.deepEqual(rankResults(RESULTS, "ers"), RESULTS);
});
