/** "What scaling saved": each application's consumer-hours, beside those of a fixed size for its peak. */

import { byId, emptyState, format, h, remoteTable, render } from "../kit/index.js";
import { applicationUrl } from "../stats/subscriptions.js";
import { csvButton, getCapacity, INTERVAL_MS } from "./capacity.js";

/** @param {number} hours */
const formatHours = (hours) => (hours < 10 ? format.compact(hours) : format.number(Math.round(hours)));

/** @type {import("../kit/table.js").Column<Api.ConsumerHours>[]} */
const COLUMNS = [
  {
    label: "Application",
    fullText: (row) => row.application,
    cell: (row) => h("a", { href: applicationUrl(row.application), translate: "no" }, row.application),
  },
  { label: "Consumer-hours", numeric: true, cell: (row) => formatHours(row.consumerHours) },
  { label: "Peak consumers", numeric: true, priority: 1, cell: (row) => format.number(row.peakConsumers) },
  { label: "At a fixed size", numeric: true, cell: (row) => formatHours(row.fixedConsumerHours) },
  { label: "Saved", numeric: true, cell: (row) => format.percent(row.savedRatio) },
  { label: "Hours recorded", numeric: true, priority: 1, cell: (row) => formatHours(row.observedHours) },
];

/** @param {import("../kit/table.js").TableQuery} page */
async function load({ limit, offset }) {
  const { applications, nextOffset } = await getCapacity("scalable-capacity/consumers", { limit, offset });
  return { rows: applications, nextOffset };
}

export function mountConsumerHours() {
  return remoteTable(byId("consumer-hours"), {
    load,
    label: "Consumer-hours",
    prefix: "consumer-hours-",
    key: (row) => row.application,
    columns: COLUMNS,
    pageSize: 5,
    intervalMs: INTERVAL_MS,
    onShow: ({ rows }) =>
      render(
        byId("consumer-hours-tools"),
        rows.length > 0 && csvButton("the consumer-hours", "consumers.csv"),
      ),
    empty: () => emptyState({ title: "This report has no recorded consumers" }),
  });
}
