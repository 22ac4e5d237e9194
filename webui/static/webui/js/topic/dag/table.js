/** The table of a topic's segments. It always shows the present. */

import {
  bindFilters,
  byId,
  config,
  emptyState,
  format,
  h,
  localTable,
  menu,
  meter,
  params,
  pill,
} from "../../kit/index.js";
import { topic } from "../store.js";
import { bucketCount, canChangeLayout, layoutButtons } from "./actions.js";
import { isActive } from "./lineage.js";
import { loadTone, METRICS } from "./load.js";
import { formatConsumers } from "./view.js";

const numeric = (label, sort, value, formatValue) => ({
  label,
  sort,
  value,
  numeric: true,
  cell: (segment) => formatValue(value(segment)),
});

/** The history of pruned segments does not record their buckets. */
const countBuckets = (segment) => (segment.state === "PRUNED" ? null : bucketCount(segment));

/**
 * @param {HTMLElement} element
 * @param {import("./view.js").TopologyView} view
 */
export function mountTable(element, view) {
  const load = (segment) => view.loads.get(segment.segmentId);
  const stored = (segment) => view.backlogs?.segments.get(segment.segmentId);

  function loadCell(segment) {
    if (!load(segment)) return h("span", { class: "muted" }, isActive(segment) ? "Unknown" : "–");
    const { ratio, metric } = load(segment);
    const title = `${metric.label} as a share of the split threshold`;
    return h(
      "div",
      { class: "row nowrap", title },
      meter(ratio, loadTone(ratio)),
      h("span", { class: "grow" }, format.percent(ratio)),
    );
  }

  function stateCell(segment) {
    if (segment.state === "PRUNED") return pill("Pruned");
    if (!isActive(segment)) return stored(segment)?.msgBacklog ? pill("Draining", "accent") : pill("Sealed");
    return stored(segment)?.blocked ? pill("Blocked", "warning") : pill("Active", "success");
  }

  function consumersCell(segment) {
    const text = stored(segment)?.consumerCount ? formatConsumers(stored(segment)) : "–";
    return h("div", { class: "truncate", title: text }, text);
  }

  function segmentLink(segment) {
    function onclick(event) {
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      view.select(segment);
      /** @type {?SVGElement} */ (document.querySelector(".dag-node[aria-pressed=true]"))?.focus();
    }
    const { segmentId } = segment;
    return h("a", { href: topic.url("overview", { segment: segmentId }), onclick }, `#${segmentId}`);
  }

  const table = localTable(element, {
    label: "Segments",
    sort: "-load",
    key: (segment) => segment.segmentId,
    dependsOn: bindFilters(byId("filters")),
    filter: matches,
    empty: () =>
      emptyState({
        icon: "search",
        title: "No matching segments",
        text: "Search for a segment id, or a hash such as 8fff.",
      }),
    /** @type {import("../../kit/table.js").Column<import("./lineage.js").Segment>[]} */
    columns: [
      { label: "Segment", sort: "segmentId", cell: segmentLink },
      {
        label: "Hash range",
        sort: "start",
        priority: 1,
        cell: (segment) => h("span", { class: "mono nowrap" }, format.hashRange(segment)),
      },
      { label: "State", sort: "state", cell: stateCell },
      {
        label: "Load",
        sort: "load",
        numeric: true,
        value: (segment) => load(segment)?.ratio ?? (isActive(segment) ? 0 : null),
        cell: loadCell,
      },
      ...METRICS.map((metric, index) => ({
        priority: index === 0 ? 1 : 2,
        ...numeric(
          metric.label,
          metric.name,
          (segment) => load(segment) && (load(segment).rates[metric.name] ?? 0),
          (rate) => (rate === undefined ? "–" : `${metric.format(rate)}/s`),
        ),
      })),
      numeric("Backlog", "backlog", (segment) => stored(segment)?.msgBacklog, format.compact),
      ...(config.attached
        ? [{ label: "Broker", priority: 1, cell: (segment) => stored(segment)?.broker ?? "–" }]
        : [
            {
              ...numeric("Storage", "storage", (segment) => stored(segment)?.storageSize, format.bytes),
              priority: 1,
            },
          ]),
      { ...numeric("Buckets", "buckets", countBuckets, format.number), priority: 2 },
      { label: "Consumers", priority: 2, cell: consumersCell },
      {
        label: "Actions",
        cell: (segment) =>
          isActive(segment) &&
          canChangeLayout() &&
          menu(
            h("span", { class: "visually-hidden" }, `Change segment ${segment.segmentId}`),
            layoutButtons(segment),
          ),
      },
    ],
  });

  view.subscribe(() => view.showsTable && table.update(view.lineage.segments));
}

/** @param {import("./lineage.js").Segment} frame */
function matches({ segmentId, start, end, state }) {
  const search = params.get("search", "").trim();
  const hash = /^[\da-f]{4}$/i.test(search) ? parseInt(search, 16) : NaN;
  const hasState = params.get("state") ? params.get("state") === state : state !== "PRUNED";
  return (
    hasState && (["", `${segmentId}`, `#${segmentId}`].includes(search) || (start <= hash && hash <= end))
  );
}
