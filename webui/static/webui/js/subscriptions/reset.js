/** Reset subscriptions: the fields that choose the new position, and the action for several of them. */

import { api, banner, format, h } from "../kit/index.js";
import { bulkPeerWarning } from "../replication/shared_progress.js";
import { describeInternal } from "../stats/subscriptions.js";
import { clearRequest } from "./clear.js";
import { refusal } from "./refusals.js";

const MINUTE_MS = 60_000;

export const timeField = {
  name: "timestamp",
  label: "Time",
  type: "datetime-local",
  step: 1,
  min: "1970-01-02T00:00",
  max: "9999-01-01T00:00",
  required: true,
  get help() {
    return `In the time zone ${format.timeZone()}.`;
  },
  when: ({ start }) => start === "time",
  parse: (text) => requirePast(format.parseInputTime(text)),
};

/** A subscription cannot wait for a time. It would drop its backlog, and get new messages at once. */
export function requirePast(timeMs, nowMs = Date.now()) {
  if (timeMs > nowMs)
    throw new Error("This time is in the future. Check the day, the month and the time zone.");
  return timeMs;
}

export const RESET_STARTS = {
  earliest: "The oldest retained message",
  age: "Some minutes ago",
  time: "A date and time",
};

/** Return the fields of one dialog. `resetTime` reads their values. */
export function resetFields(starts = RESET_STARTS, initial = "earliest") {
  const openedAtMs = Date.now(); // The preview and the reset must use the same time.
  return [
    { name: "start", label: "Reset to", type: "select", options: starts, value: initial },
    {
      name: "earlierMs",
      label: "Minutes ago",
      type: "number",
      required: true,
      min: 1,
      value: 15,
      when: ({ start }) => start === "age",
      parse: (minutes) => Math.max(0, openedAtMs - minutes * MINUTE_MS),
    },
    timeField,
  ];
}

export const resetTime = (values) => values.earlierMs ?? values.timestamp ?? 0;

/** @param {Api.SubscriptionSummary} subscription @returns {Api.Request} */
function resetRequest({ topic, name }, values, preview = undefined) {
  if (values.start === "latest")
    return { method: "POST", path: api.subscriptionPath(topic, name, "skip-all"), query: { preview } };
  const query = { timestamp: resetTime(values), preview };
  return { method: "POST", path: api.subscriptionPath(topic, name, "seek"), query };
}

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** @param {Api.SubscriptionSummary} subscription */
async function previewReset(subscription, values) {
  /** @type {Api.SeekPreview} */
  const move = await api.send(resetRequest(subscription, values, true));
  const { segments, backlogBefore, backlogAfter, removedUntilMs, harmful, estimated, warnings = [] } = move;
  if (estimated) {
    const note = [`backlog about ${format.count(backlogBefore, "entry", "entries")}`, ...warnings].join(
      " · ",
    );
    return { note, replayed: 0, skipped: 0, harmful, estimated };
  }

  const changes = segments.map((segment) => segment.backlogAfter - segment.backlogBefore);
  const replayed = sum(changes.filter((change) => change > 0));
  const skipped = sum(changes.filter((change) => change < 0).map(Math.abs));
  const isForward = segments.some((segment) => segment.toPosition > segment.fromPosition);

  const effects = [
    replayed > 0 && `replays ${format.number(replayed)}`,
    skipped > 0 && `skips ${format.number(skipped)}`,
  ].filter(Boolean);
  const backlog = `backlog ${format.number(backlogBefore)} → ${format.number(backlogAfter)}`;
  const summary = effects.length > 0 ? [...effects, backlog] : ["no change"];
  const note = [...summary, ...warnings].join(" · ");
  return { note, move, replayed, skipped, harmful, isForward, isPartial: Boolean(removedUntilMs) };
}

/** Point to the rows whose previews are harmful. @param {number} count */
export const harmBanner = (count) =>
  count > 0 &&
  banner({
    tone: "warning",
    title: `This can delete messages or block producers for ${format.count(count, "subscription")}.`,
    text: "See the list.",
  });

async function summarizeResets(subscriptions, values, previews) {
  const moves = [...previews.values()];
  const describe = (effect) => {
    const counts = moves.map((move) => move[effect]).filter((count) => count > 0);
    return `${format.count(sum(counts), "message")} on ${format.count(counts.length, "topic")}`;
  };
  const isSkipping = moves.some((move) => move.skipped > 0);
  const isReplaying = moves.some((move) => move.replayed > 0);
  const partial = moves.filter((move) => move.isPartial).length;
  const estimated = moves.filter((move) => move.estimated).length;
  const refused = subscriptions.length - moves.length;
  // A replay applies only to this installation.
  const reachingPeers = subscriptions.filter(
    (row) => values.start === "latest" || previews.get(row)?.isForward,
  );

  return [
    isReplaying && h("b", {}, `This replays ${describe("replayed")}.`),
    partial > 0 &&
      banner({
        tone: "warning",
        title: `The replay is incomplete for ${format.count(partial, "subscription")}.`,
        text: "Retention or a limit has deleted some of the requested messages. See the list.",
      }),
    isSkipping &&
      banner({
        tone: "warning",
        title: `This skips ${describe("skipped")}.`,
        text: "They count as acknowledged, and retention may then delete them.",
      }),
    harmBanner(moves.filter((move) => move.harmful).length),
    estimated > 0 &&
      h(
        "b",
        {},
        `The effect on ${format.count(estimated, "subscription")} in Pulsar is not counted, and has no undo.`,
      ),
    !isReplaying && !isSkipping && estimated === 0 && h("b", {}, "No backlog changes."),
    refused > 0 &&
      h("p", {}, `The server will refuse ${format.count(refused, "subscription")}. See the list.`),
    await bulkPeerWarning(reachingPeers),
  ];
}

/** @type {import("../kit/bulk.js").BulkAction} */
export const resetAction = {
  label: "Reset",
  icon: "rotate-ccw",
  permission: "consume",
  description:
    "These subscriptions will receive the retained messages from this point on. Earlier messages count as acknowledged.",
  get fields() {
    return resetFields({ ...RESET_STARTS, latest: "The next new message" }, "time");
  },
  keepsSelection: true,
  skipReason: (row) => describeInternal(row.name) || refusal(row, "seek"),
  request: (subscription, values, previewed) =>
    values.start === "latest"
      ? clearRequest(subscription, previewed?.move)
      : resetRequest(subscription, values),
  previewRow: previewReset,
  preview: summarizeResets,
  isHarmful: ({ harmful, skipped }, { start }) => harmful || skipped > 0 || start === "latest",
};
