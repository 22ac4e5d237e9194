import assert from "node:assert/strict";
import { test } from "node:test";
import { describeNoNext } from "../../../webui/static/webui/js/messages/next.js";
import {
  applicationsFirst,
  describeInternal,
  describeProgress,
  typeLabel,
} from "../../../webui/static/webui/js/stats/subscriptions.js";

test("an idle subscription in Pulsar is not called a queue", () => {
  const idle = { topic: "pulsar.east.acme/shop/orders", type: "QUEUE", consumerCount: 0 };

  assert.equal(typeLabel(idle), "Unknown");
  assert.equal(typeLabel({ ...idle, consumerCount: 1 }), "Queue");
  assert.equal(typeLabel({ ...idle, type: "STREAM" }), "Stream");
  assert.equal(typeLabel({ ...idle, topic: "acme/shop/orders" }), "Queue");
});

test("a replication link is listed after the applications", () => {
  const [link, application] = ["__replication.west", "warehouse"].map((name) => applicationsFirst({ name }));

  assert.ok(application.localeCompare(link) < 0);
});

test("a message behind a transaction counts as waiting", () => {
  const next = { messages: [], complete: true };

  assert.equal(describeNoNext(next, { msgWaiting: 1 }).title, "1 message waits behind an open transaction");
  assert.equal(describeNoNext(next, null).title, "No message is waiting");
});

test("a subscription that falls behind is not keeping up, although it is not lagging yet", () => {
  assert.deepEqual(describeProgress({ lagging: false, pace: "falling_behind" }), [
    "Falling behind",
    "warning",
  ]);
  assert.deepEqual(describeProgress({ lagging: false, pace: "keeping_up" }), ["Keeping up", "success"]);
});

test("the record of discards is not called one of redrives", () => {
  assert.equal(describeInternal("dlq-redrive-discarded"), "record of discards");
  assert.equal(describeInternal("dlq-redrive-all"), "record of redrives");
});
