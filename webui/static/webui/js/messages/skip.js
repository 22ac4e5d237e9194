/** Drop batches that cannot be read. That cannot be undone, so only the error that it cures offers it. */

import { actionDialog, button, format, params, supports, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { openSkipLost } from "./lost.js";

/** @param {() => void} onSkipped @param {{segment_id?: number, offset?: number}} [position] */
export const skipCorruptButton = (onSkipped, position = {}) =>
  supports("localStorage") &&
  button("Skip a corrupt batch…", {
    permission: "admin",
    onclick: () => openSkipCorrupt(position, onSkipped),
  });

/** @param {{code?: string, fields?: any}} error @param {() => void} onSkipped */
export const repairButtons = ({ code, fields }, onSkipped) =>
  code === "stored_batch_lost" && [
    skipCorruptButton(onSkipped, fields),
    button("Skip lost batches…", { permission: "admin", onclick: () => openSkipLost(topic.name, onSkipped) }),
  ];

function openSkipCorrupt(position, onSkipped) {
  actionDialog({
    title: "Skip a corrupt batch",
    submitLabel: "Skip batch",
    permission: "admin",
    danger: true,
    description:
      "Drop a corrupt or lost batch for all subscriptions, readers and peers. This cannot be undone. The server refuses an intact batch.",
    fields: [
      {
        name: "segmentId",
        label: "Segment",
        type: "number",
        min: 0,
        required: true,
        value: position.segment_id ?? params.integer("segment"),
        errorCodes: ["segment_not_found"],
      },
      {
        name: "offset",
        label: "Offset",
        type: "number",
        min: 0,
        required: true,
        value: position.offset ?? params.integer("offset"),
        help: "The consumer's error gives the segment and the offset.",
        errorCodes: ["invalid_parameter"],
      },
    ],
    request: ({ segmentId, offset }) => ({
      method: "POST",
      path: topic.path("segments", segmentId, "skipCorruptBatch"),
      query: { offset },
    }),
    cli: ({ segmentId, offset }) => ["messages", "skip-corrupt", topic.name, segmentId, offset],
    onSuccess({ count }) {
      toast(`Dropped ${format.count(count, "message")}. Restart the consumers that stopped.`);
      onSkipped();
    },
  });
}
