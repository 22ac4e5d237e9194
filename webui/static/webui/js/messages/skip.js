/** The Skip a corrupt batch dialog. */

import { actionDialog, format, params, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";

export function openSkipCorrupt(onSkipped) {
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
        value: params.integer("segment"),
        errorCodes: ["segment_not_found"],
      },
      {
        name: "offset",
        label: "Offset",
        type: "number",
        min: 0,
        required: true,
        value: params.integer("offset"),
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
