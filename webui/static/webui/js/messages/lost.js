/** The Skip lost batches dialog. */

import { actionDialog, api, format, h, render, toast } from "../kit/index.js";

const LISTED_SEGMENTS = 10;

/** @param {Api.SegmentLoss[]} losses */
const countMessages = (losses) => losses.reduce((sum, loss) => sum + loss.messages, 0);

/** Repeat a request until it has covered all segments, and return the losses. */
async function collectLosses(request, onProgress) {
  const losses = [];
  let fromSegmentId = 0;

  while (fromSegmentId !== null) {
    /** @type {Api.LostBatches} */
    const page = await api.send({ ...request, query: { fromSegmentId } });
    losses.push(...page.segments);
    fromSegmentId = page.nextSegmentId;
    onProgress?.(losses);
  }
  return losses;
}

/** @param {Api.SegmentLoss[]} losses */
function describeLosses(losses) {
  if (losses.length === 0) return h("p", {}, "Pulsar has every batch of this topic.");

  const items = losses
    .slice(0, LISTED_SEGMENTS)
    .map(({ segmentId, messages, firstOffset, endOffset }) =>
      h(
        "li",
        {},
        `Segment #${segmentId}: ${format.count(messages, "message")} within offsets ${firstOffset} to ${endOffset - 1}`,
      ),
    );
  const unlisted = losses.length - items.length;
  return [
    h("strong", {}, `Pulsar has lost ${format.count(countMessages(losses), "message")}.`),
    h("ul", {}, items, unlisted > 0 && h("li", {}, format.count(unlisted, "more segment"))),
  ];
}

export function openSkipLost(topic, onSkipped) {
  /** @type {Api.Request} */
  const request = { method: "POST", path: api.path("scalable", topic, "skipLostBatches") };
  const progress = h("p", { role: "status" });
  const showProgress = (losses) =>
    render(progress, `Dropped ${format.count(countMessages(losses), "message")} so far.`);

  actionDialog({
    title: "Skip lost batches",
    submitLabel: "Skip batches",
    permission: "admin",
    scope: topic,
    danger: true,
    description: [
      "Drop the batches that Pulsar confirms as missing, for all subscriptions and readers. This cannot be undone, even if you restore them in Pulsar. A peer keeps the messages that it has.",
      progress,
    ],
    preview: async () =>
      describeLosses(await collectLosses({ path: api.path("scalable", topic, "lostBatches") })),
    request: () => request,
    send: () => collectLosses(request, showProgress),
    cli: () => ["messages", "skip-lost", topic],
    onSuccess(losses) {
      const dropped = format.count(countMessages(losses), "message");
      toast(
        losses.length ? `Dropped ${dropped}. Restart the consumers that stopped.` : "Nothing was dropped.",
      );
      onSkipped?.();
    },
  });
}
