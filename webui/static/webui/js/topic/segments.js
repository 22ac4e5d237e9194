/** A topic's segments tab. */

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
  poll,
} from "../kit/index.js";
import { bucketCount, canChangeLayout, layoutButtons } from "./dag/actions.js";
import { isActive } from "./dag/lineage.js";
import { currentLoads, loadTone, METRICS } from "./dag/load.js";
import { formatConsumers, loadBacklogs } from "./dag/view.js";
import { topic } from "./store.js";

const element = byId("segments");
let loads, backlogs;

const load = (segment) => loads.get(segment.segmentId);
const stored = (segment) => backlogs?.segments.get(segment.segmentId);
const numeric = (label, sort, value, formatValue) => ({
  label,
  sort,
  value,
  numeric: true,
  cell: (segment) => formatValue(value(segment)),
});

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
  if (!isActive(segment)) return stored(segment)?.msgBacklog ? pill("Draining", "accent") : pill("Sealed");
  return stored(segment)?.blocked ? pill("Blocked", "warning") : pill("Active", "success");
}

function consumersCell(segment) {
  const text = stored(segment)?.consumerCount ? formatConsumers(stored(segment)) : "–";
  return h("div", { class: "truncate", title: text }, text);
}

function matches({ segmentId, start, end, state }) {
  const search = params.get("search", "").trim();
  const hash = /^[\da-f]{4}$/i.test(search) ? parseInt(search, 16) : NaN;
  return (
    params.get("state", state) === state &&
    (["", `${segmentId}`, `#${segmentId}`].includes(search) || (start <= hash && hash <= end))
  );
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
  columns: [
    {
      label: "Segment",
      sort: "segmentId",
      cell: ({ segmentId }) =>
        h("a", { href: topic.url("topology", { segment: segmentId }) }, `#${segmentId}`),
    },
    {
      label: "Hash range",
      sort: "start",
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
    ...METRICS.map((metric) =>
      numeric(
        metric.label,
        metric.name,
        (segment) => load(segment) && (load(segment).rates[metric.name] ?? 0),
        (rate) => (rate === undefined ? "–" : `${metric.format(rate)}/s`),
      ),
    ),
    numeric("Backlog", "backlog", (segment) => stored(segment)?.msgBacklog, format.compact),
    ...(config.attached
      ? []
      : [numeric("Storage", "storage", (segment) => stored(segment)?.storageSize, format.bytes)]),
    numeric("Buckets", "buckets", bucketCount, format.number),
    { label: "Consumers", cell: consumersCell },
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

function update() {
  if (!topic.state) return;
  loads = currentLoads(topic.state);
  table.update([...topic.state.segments.values()]);
}

topic.subscribe(update);
const polling = poll({
  element,
  load: loadBacklogs,
  show(loaded) {
    backlogs = loaded;
    update();
  },
});
topic.gone.then(polling.stop);
