/** Split, merge and rebucket, each after the server's preview. */

import { actionDialog, api, banner, button, format, h, supports, toast } from "../../kit/index.js";
import { topic } from "../store.js";
import { describeSuccessors } from "./lineage.js";
import { compareRates, formatRate } from "./load.js";

const MAX_PARTS = 256;
const MAX_LISTED = 8;
const MAX_MERGE_DISTANCE = 16;
const BASIS_NOTES = {
  history: "Rates are estimated from the recent load within the range.",
  width: "Rates assume that keys are spread evenly.",
  unknown: "There is no load data to estimate rates from.",
};

/** @param {import("./lineage.js").Segment|Api.PlannedSegment} segment */
export const bucketCount = (segment) => (segment.entryBucketSplits?.length ?? 0) + 1;

/** Return false for an attached topic that this server does not manage. */
export const canChangeLayout = () => topic.state.detail.attachment?.managed ?? true;

/**
 * Return the buttons that split, merge and rebucket an active segment.
 * @param {import("./lineage.js").Segment} segment
 */
export function layoutButtons(segment) {
  const action = (label, open, disabledReason) =>
    button(`${label}…`, {
      permission: "admin",
      disabledReason,
      "aria-label": `${label} segment ${segment.segmentId}`,
      onclick: () => open(segment),
    });
  return [
    action("Split", split, segment.start === segment.end && "This segment covers a single hash."),
    action("Merge", merge, topic.state.active.length === 1 && "This is the only active segment."),
    action("Rebucket", rebucket),
  ];
}

/**
 * Describe the children and consumer moves of a preview.
 * @param {Api.LayoutChangePreview} preview
 */
export function describePreview({ kind, children, moves }) {
  /** @param {Api.PlannedSegment} child */
  const describeChild = (child) => {
    const load = child.estimatedRates && compareRates(child.estimatedRates, topic.state.detail.policy.policy);
    const buckets = kind === "REBUCKET" ? ` in ${format.count(bucketCount(child), "entry bucket")}` : "";
    return (
      format.hashRange(child.hashRange) +
      buckets +
      (load ? `: about ${formatRate(load)} (${format.percent(load.ratio)})` : "")
    );
  };
  const moved = Object.entries(moves).flatMap(([subscription, changes]) =>
    changes.map(
      ({ segmentId, hashes, toConsumer }) =>
        `${subscription}: ${hashes.end - hashes.start < 0xffff ? "part of " : ""}segment ${segmentId} would go to ${toConsumer}.`,
    ),
  );
  const list = (lines) => [
    lines.slice(0, MAX_LISTED).map((line) => h("p", {}, line)),
    lines.length > MAX_LISTED && h("p", {}, `and ${lines.length - MAX_LISTED} more`),
  ];
  return h(
    "div",
    {},
    list(children.map(describeChild)),
    supports("consume") &&
      list(moved.length > 0 ? [...new Set(moved)] : ["No consumer assignments would change."]),
  );
}

/** @param {import("./lineage.js").Segment} segment */
function split(segment) {
  const { segmentId } = segment;
  const pointsByParts = new Map();
  const boundaries = (values) => values.boundaries ?? pointsByParts.get(values.parts)?.boundaries;
  changeLayout("Split", {
    segment,
    description: `The children take over ${format.hashRange(segment)}. Consumers finish this segment first, so each key stays in order.`,
    fields: !supports("flexibleLayout")
      ? []
      : [
          {
            name: "method",
            label: "Method",
            type: "select",
            options: { halves: "In halves", load: "By load", boundaries: "At given boundaries" },
          },
          {
            name: "parts",
            label: "Parts",
            type: "number",
            value: 2,
            min: 2,
            max: MAX_PARTS,
            required: true,
            help: "The cuts follow the recent incoming messages, if there are any.",
            when: ({ method }) => method === "load",
          },
          {
            name: "boundaries",
            label: "Boundaries",
            required: true,
            help: "The first hash of each child after the first, in hexadecimal and separated by commas.",
            parse: (text) => parseBoundaries(text, segment),
            errorCodes: ["invalid_boundaries", "too_many_parts"],
            when: ({ method }) => method === "boundaries",
          },
        ],
    async prepare({ parts }) {
      if (!parts) return null;
      if (!pointsByParts.has(parts))
        pointsByParts.set(parts, await api.get(topic.path("segments", segmentId, "splitPoints"), { parts }));

      const text = "No recent load is recorded for this segment, so the parts have equal widths.";
      return pointsByParts.get(parts).basis === "width" && banner({ tone: "warning", text });
    },
    change: (values) => ({ path: topic.path("split", segmentId), body: { boundaries: boundaries(values) } }),
    options: (values) => [
      "-s",
      segmentId,
      ...(boundaries(values) ?? []).flatMap((hash) => ["--boundary", hash]),
    ],
  });
}

function parseBoundaries(text, { start, end }) {
  const hashes = text
    .trim()
    .split(/[\s,]+/)
    .map((word) => {
      const hash = /^(0x)?[\da-f]{1,4}$/i.test(word) ? parseInt(word, 16) : NaN;
      if (hash > start && hash <= end) return hash;
      throw new Error(`"${word}" is not a hash from ${format.hash(start + 1)} to ${format.hash(end)}.`);
    });
  return [...new Set(hashes)].sort((a, b) => a - b);
}

/** @param {import("./lineage.js").Segment} segment */
function merge(segment) {
  const { active } = topic.state;
  const own = active.findIndex((other) => other.segmentId === segment.segmentId);
  const run = (index) => active.slice(Math.min(own, index), Math.max(own, index) + 1);
  const reach = supports("flexibleLayout") ? MAX_MERGE_DISTANCE : 1;
  const choices = [...active.keys()]
    .filter((index) => index !== own && Math.abs(index - own) <= reach)
    .map((index) => {
      const between = Math.abs(index - own) - 1;
      return [
        index,
        `#${active[index].segmentId} (${format.hashRange(active[index])})${between ? ` and ${format.count(between, "segment")} in between` : ""}`,
      ];
    });
  const segmentIds = ({ neighbour }) => run(neighbour).map((member) => member.segmentId);
  changeLayout("Merge", {
    segment,
    offered: choices.map(([index]) => active[index]),
    reopen: () => merge(segment),
    description: "One new segment takes over the combined range. Consumers finish the merged segments first.",
    fields: [
      {
        name: "neighbour",
        label: "Merge with",
        type: "select",
        parse: Number,
        options: Object.fromEntries(choices),
        value: own + 1 < active.length ? own + 1 : own - 1,
      },
    ],
    change: (values) => ({ path: topic.path("merge"), body: { segmentIds: segmentIds(values) } }),
    options: (values) => segmentIds(values).flatMap((id) => ["-s", id]),
  });
}

/** @param {import("./lineage.js").Segment} segment */
function rebucket(segment) {
  changeLayout("Rebucket", {
    segment,
    description:
      "A new segment takes over the same range. Pulsar's V5 producers group their batches by entry bucket.",
    fields: [
      {
        name: "bucketCount",
        label: "Entry buckets",
        type: "number",
        min: 1,
        required: true,
        value: 2 * bucketCount(segment),
        help: `The segment has ${bucketCount(segment)} now.`,
        errorCodes: ["invalid_bucket_count", "bucket_count_unchanged", "too_many_buckets"],
      },
    ],
    change: (query) => ({ path: topic.path("rebucket", segment.segmentId), query }),
    options: (values) => ["-s", segment.segmentId, "--buckets", values.bucketCount],
  });
}

/**
 * Open a dialog whose request applies only to the epoch that the user has previewed.
 * @param {string} verb
 * @param {Partial<import("../../kit/forms.js").Action>
 *   & {segment: any, offered?: any[], reopen?: Function, prepare?: Function, change: Function,
 *   options: Function}} action `reopen` is called if one of the `offered` segments has been sealed.
 */
function changeLayout(verb, { segment, offered = [], reopen, prepare, change, options, ...action }) {
  let { epoch } = topic.state;
  let wasRejected = false;
  let isSending = false;
  /**
   * @param {any} values @param {{expectedEpoch: number}|{preview: true}} query
   * @returns {Api.Request}
   */
  const request = (values, query = { expectedEpoch: epoch }) => ({
    method: "POST",
    ...change(values),
    query: { ...change(values).query, ...query },
  });
  const dialog = actionDialog({
    ...action,
    title: `${verb} segment ${segment.segmentId}`,
    submitLabel: verb,
    permission: "admin",
    request,
    cli: (values) => [
      "segments",
      verb.toLowerCase(),
      topic.name,
      ...options(values),
      "--expected-epoch",
      epoch,
    ],
    async preview(values) {
      const notice = await prepare?.(values);
      /** @type {Api.LayoutChangePreview} */
      const preview = await api.send(request(values, { preview: true }));
      epoch = preview.epoch;
      const heading = wasRejected
        ? "The layout changed, so nothing was applied. Review the new preview."
        : "Preview";
      return [
        h("b", {}, heading),
        notice,
        describePreview(preview),
        h("p", { class: "small" }, BASIS_NOTES[preview.ratesBy]),
      ];
    },
    async send(values) {
      isSending = true;
      try {
        return await api.send(request(values));
      } catch (error) {
        isSending = false;
        wasRejected = error.code === "epoch_mismatch";
        // Without a response, this request may be the one that has changed the layout.
        if (!error.isTransient) followLayout();
        // Reloads the preview.
        if (wasRejected) dialog.querySelector(".field")?.dispatchEvent(new Event("input", { bubbles: true }));
        throw error;
      }
    },
    onSuccess: (unfinished) =>
      unfinished
        ? toast(`${verb} is still running. See the Activity tab.`, "warning")
        : toast(`${verb} finished.`),
  });

  function followLayout() {
    const activeIds = new Set(topic.state.active.map(({ segmentId }) => segmentId));
    const sealed = [segment, ...offered].find(({ segmentId }) => !activeIds.has(segmentId));
    if (!sealed || isSending || !dialog.open) return;

    dialog.close();
    if (sealed !== segment && topic.state.active.length > 1) reopen();
    toast(describeSuccessors(sealed, topic.state.active), "warning");
  }
  dialog.addEventListener("close", topic.subscribe(followLayout));
}
