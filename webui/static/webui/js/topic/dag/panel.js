/** The card that describes the selected segment. */

import {
  api,
  can,
  config,
  facts,
  format,
  h,
  menu,
  pill,
  poll,
  render,
  timeChart,
  timeRange,
  timeRangeQuery,
} from "../../kit/index.js";
import { hotKeyList } from "../../messages/hot_keys.js";
import { countBacklog } from "../../stats/figures.js";
import { topic } from "../store.js";
import { canChangeLayout, describePreview, layoutButtons } from "./actions.js";
import { mountExplanation } from "./explanation.js";
import { FULL_RANGE, isActive, wasActive } from "./lineage.js";
import { findPeakMetric, formatMessageRate, loadTone, METRICS, thresholdLine } from "./load.js";
import { formatConsumers } from "./view.js";

const HISTORY_INTERVAL_MS = 15_000;
const HOUR_MS = 3_600_000;
const MAX_LINKS = 6;
const MAX_SUBSCRIPTIONS = 3;
const MAX_CONSUMERS = 3;
const STATE_LABELS = { SEALED: "Sealed", PRUNED: "Pruned" };
const formatShare = new Intl.NumberFormat("en", { style: "percent", maximumSignificantDigits: 3 }).format;

/** @param {import("./view.js").TopologyView} view */
export function mountPanel(card, view) {
  const header = h("div", { class: "card-header" });
  const explanation = h("div", { class: "segment-explanation" });
  const caption = h("p", { class: "muted small" });
  const figure = h("div");
  const body = h("div", { class: "stack grow" });
  card.classList.add("stack");
  card.replaceChildren(header, explanation, caption, figure, body);
  mountExplanation(explanation, view);
  let metric = METRICS[0];
  const chart = timeChart(figure, {
    label: "Segment load",
    heightPx: 110,
    legend: false,
    formatValue: (value) => metric.format(value),
  });
  const subject = () => `${view.selected.segmentId} ${view.selected.state}`;
  let requested = subject();
  /** @type {?(Api.LoadHistory & {preview?: any})} */
  let details = null;

  const polling = poll({
    intervalMs: HISTORY_INTERVAL_MS,
    dependsOn: ["range"],
    load: () => loadDetails(view.selected, details),
    show(loaded) {
      details = loaded;
      draw();
    },
  });
  topic.gone.then(polling.stop);
  view.subscribe(() => {
    if (requested !== subject()) {
      [requested, details] = [subject(), null];
      polling.refresh();
    }
    draw();
  });

  function draw() {
    const { selected: segment, lineage } = view;
    const { segmentId } = segment;
    const load = view.loadsInView.get(segmentId);
    const peak = view.peaks?.get(segmentId);
    const noLoad = view.peaks ? "No load recorded" : "Waiting for load data";
    const status = wasActive(segment, view.epoch) ? noLoad : (STATE_LABELS[segment.state] ?? "Created later");
    const origin = lineage.origin(segment);
    const stored = view.backlogs?.segments.get(segmentId);
    render(
      header,
      h("h2", { class: "grow" }, `Segment ${segmentId}`),
      (load ?? peak) ? loadPill(load ?? peak, Boolean(peak) && view.timeMs === null) : pill(status),
    );
    render(
      body,
      facts({
        "Hash range": `${format.hashRange(segment)} (${formatShare((segment.end - segment.start + 1) / (FULL_RANGE.end + 1))})`,
        Created: [
          formatTime(segment.createdAtMs),
          origin && [`, ${origin} of `, links(lineage.parents(segment))],
        ],
        ...(!isActive(segment) && {
          Sealed: [formatTime(segment.sealedAtMs), ", continued in ", links(lineage.children(segment))],
        }),
        ...(stored &&
          !config.attached && {
            [view.isPast ? "Storage now" : "Storage"]: [
              format.bytes(stored.storageSize),
              " · ",
              h("a", { href: topic.url("messages", { segment: segmentId }) }, "Messages"),
            ],
          }),
        ...(stored?.broker && { Broker: stored.broker }),
        ...(stored?.nodeUrl && {
          Node: h(
            "span",
            { title: `${stored.nodeUrl} serves the stream reads` },
            new URL(stored.nodeUrl).host,
          ),
        }),
      }),
      view.isPast && segment.state !== "PRUNED" && h("h3", { key: "now" }, "Now"),
      segment.state !== "PRUNED" && hotKeyList(segmentId, draw),
      h(
        "div",
        { class: "stack" },
        view.backlogs?.segmentId === segmentId && subscriptions(view.backlogs.subscriptions),
      ),
      h(
        "div",
        { class: "preview" },
        details?.preview && [h("b", {}, "Split preview"), describePreview(details.preview)],
      ),
      isActive(segment) && canChangeLayout() && actions(segment),
    );
    drawChart(segment, load);
  }

  function links(segments) {
    const link = (segment) =>
      h(
        "button",
        { type: "button", class: "segment-link", onclick: () => view.select(segment) },
        `#${segment.segmentId}`,
      );
    return [
      segments.slice(0, MAX_LINKS).map((segment, index) => [index > 0 && ", ", link(segment)]),
      segments.length > MAX_LINKS && ", …",
    ];
  }

  function subscriptions(all) {
    const total = (each) => each.msgBacklog + each.ancestorBacklog;
    return [
      all
        .toSorted((a, b) => total(b) - total(a))
        .slice(0, MAX_SUBSCRIPTIONS)
        .map(describeSubscription),
      all.length > MAX_SUBSCRIPTIONS &&
        h("a", { href: topic.url("subscriptions") }, `All ${all.length} subscriptions`),
    ];
  }

  /** @param {Api.SubscriptionBacklog} subscription */
  function describeSubscription(subscription) {
    const { name, consumers, msgBacklog, waitsFor, ancestorCount, ancestorBacklog } = subscription;
    const names = formatConsumers({
      consumers: consumers.slice(0, MAX_CONSUMERS),
      consumerCount: consumers.length,
    });
    const isDrained = msgBacklog === 0 && !isActive(view.selected);
    const owners = isDrained ? "Drained" : consumers.length > 0 ? `Read by ${names}` : names;
    const blockers = waitsFor.map((id) => view.lineage.byId.get(id)).filter(Boolean);
    const progress =
      ancestorCount > 0
        ? [
            consumers.length > 0 ? `${owners}. Some keys wait until ` : "Blocked until ",
            ancestorCount > MAX_LINKS ? `${format.number(ancestorCount)} earlier segments` : links(blockers),
            ` ${ancestorCount > 1 ? "drain" : "drains"} (${countBacklog(ancestorBacklog)}).`,
          ]
        : `${owners}.`;
    return h(
      "div",
      { key: name, class: "segment-subscription" },
      h(
        "div",
        { class: "row nowrap" },
        h("b", { class: "grow truncate", title: name, translate: "no" }, name),
        `${format.compact(msgBacklog)} in backlog`,
      ),
      h("p", { class: "muted small" }, progress, describeEstimate(subscription)),
    );
  }

  /** Chart the rate that is closest to its threshold now, or else the one that came closest. */
  function drawChart(segment, load) {
    const periods = details?.splitThresholds ?? [];
    const range = timeRange();
    const fromMs = Math.max(range.fromMs, segment.createdAtMs < range.toMs ? segment.createdAtMs : 0);
    const toMs = Math.min(segment.sealedAtMs > fromMs ? segment.sealedAtMs : Infinity, range.toMs);
    const rollups = (details?.rollups ?? []).filter(
      (rollup) => rollup.minuteMs < toMs && rollup.minuteMs + rollup.spanMs > fromMs,
    );
    metric = (load?.ratio ? load.metric : findPeakMetric(rollups, periods, toMs)) ?? METRICS[0];
    /** @type {any[]} */
    const points = rollups.flatMap((rollup, index) => {
      const endMs = Math.min(rollup.minuteMs + rollup.spanMs, toMs);
      const point = [Math.max(rollup.minuteMs, fromMs), rollup[metric.name]];
      const hasGap = endMs < (rollups[index + 1]?.minuteMs ?? toMs - rollup.spanMs);
      if (hasGap) return [point, [endMs, null]];
      return index === rollups.length - 1 && !load ? [point, [endMs, point[1]]] : [point];
    });
    if (load) points.push([toMs, load.rate]);
    const threshold = thresholdLine(periods, metric.name, { fromMs, toMs });
    if (load) threshold.push([toMs, topic.state.detail.policy.policy[metric.threshold]]);
    render(caption, `${metric.label} per second`);
    chart.update(
      [
        { label: metric.label, points, color: load?.ratio > 1 ? "danger" : "accent" },
        {
          label: "Split threshold",
          dashed: true,
          points: points.length > 0 ? threshold : [],
        },
      ],
      { fromMs, toMs },
    );
  }
}

function actions(segment) {
  const [split, merge, rebucket] = layoutButtons(segment);
  return h("div", { class: "row panel-actions" }, split, merge, menu("More", [rebucket]));
}

function loadPill({ ratio, rate, isUpperBound }, isPeak) {
  const prefix = (isPeak ? "Peak " : "") + (isUpperBound ? "≤" : "");
  if (ratio === undefined) return pill(prefix + formatMessageRate(rate));
  return pill(`${prefix}${format.percent(ratio)} of threshold`, loadTone(ratio));
}

/** @param {Api.SubscriptionBacklog} backlog */
function describeEstimate({ lagging, clearsInSeconds }) {
  if (!lagging) return null;
  if (clearsInSeconds === null) return " The subscription is lagging.";
  return ` The subscription catches up in about ${format.duration(clearsInSeconds * 1000)}.`;
}

function formatTime(timeMs) {
  const day = format.date(timeMs) === format.date(Date.now()) ? "" : `${format.date(timeMs)} `;
  return h("span", { title: format.dateTime(timeMs) }, day + format.time(timeMs));
}

async function loadDetails({ segmentId }, previous) {
  const { toMs } = timeRangeQuery();
  // The rollup that contains the start of the range can begin up to an hour earlier.
  const fromMs = Math.max(0, timeRange().fromMs - HOUR_MS);
  const history = await api.get(topic.path("loadHistory"), { segmentId, fromMs, toMs });
  // The page reloads its data right after a split or merge, before the watch reports the seal.
  const isRecent = Date.now() - previous?.previewedAtMs < HISTORY_INTERVAL_MS;
  if (isRecent) return { ...previous, ...history };
  return { ...history, preview: await loadPreview(segmentId), previewedAtMs: Date.now() };
}

function loadPreview(segmentId) {
  const { active, detail } = topic.state;
  const segment = active.find((each) => each.segmentId === segmentId);
  const isChanging = detail.operations.some(
    ({ outcome, plan }) => !outcome && plan.parentIds.includes(segmentId),
  );
  if (!segment || segment.start === segment.end || isChanging || !can("admin") || !canChangeLayout())
    return null;
  // The preview is optional, and the segment can still be sealed while the request is on its way.
  return api
    .send({ method: "POST", path: topic.path("split", segmentId), query: { preview: true }, body: {} })
    .catch(() => null);
}
