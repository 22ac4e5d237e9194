/** The dialog with a classic topic's partitions, subscriptions and clients, read from Pulsar. */

import {
  api,
  banner,
  facts,
  format,
  h,
  meter,
  openDialog,
  params,
  pill,
  poll,
  render,
  verbatim,
} from "../kit/index.js";
import { migrateButton } from "../migrations/in_place.js";
import { adviceBanners, describeRole } from "./advice.js";

/** Each reading makes the brokers collect the stats of all partitions. */
const INTERVAL_MS = 30_000;

/** @param {?number} count */
export const describePartitions = (count) => (count === null ? "None" : format.number(count));

/**
 * A titled table that is rendered with its dialog.
 * @template Row
 * @param {string} title @param {Row[]} rows @param {string} emptyText
 * @param {import("../kit/table.js").Column<Row>[]} columns
 */
function section(title, rows, emptyText, columns) {
  const classes = (column) => `${column.numeric ? "numeric" : ""} ${column.priority ? "priority-1" : ""}`;
  const heading = (column) => h("th", { scope: "col", class: classes(column) }, column.label);
  const cells = (row) => columns.map((column) => h("td", { class: classes(column) }, column.cell(row)));
  const table = h(
    "table",
    { "aria-label": title },
    h("thead", {}, h("tr", {}, columns.map(heading))),
    h(
      "tbody",
      {},
      rows.map((row) => h("tr", {}, cells(row))),
    ),
  );
  return h(
    "section",
    { key: title },
    h("h3", {}, title),
    rows.length > 0
      ? h("div", { class: "table-scroll", tabindex: 0, role: "group", "aria-label": title }, table)
      : h("p", { class: "muted" }, emptyText),
  );
}

/** A bar chart of the incoming rates, with the other figures beside it. @param {Api.ClassicTopicDetails} topic */
function partitionChart({ partitions, reasons }) {
  const highestRate = Math.max(...partitions.map((partition) => partition.msgRateIn));
  const isSkewed = reasons?.some(({ kind }) => kind === "hot_partition");
  const bar = ({ msgRateIn }) =>
    meter(highestRate ? msgRateIn / highestRate : 0, isSkewed && msgRateIn === highestRate ? "warning" : "");

  return section("Load by partition", partitions, "Pulsar has created no partition yet.", [
    { label: "Partition", cell: ({ index }) => String(index) },
    { label: "Load", cell: bar },
    { label: "In", numeric: true, cell: ({ msgRateIn }) => format.rate(msgRateIn) },
    { label: "Out", numeric: true, priority: 1, cell: ({ msgRateOut }) => format.rate(msgRateOut) },
    { label: "Backlog", numeric: true, cell: ({ msgBacklog }) => format.compact(msgBacklog) },
    { label: "Storage", numeric: true, priority: 1, cell: ({ storageSize }) => format.bytes(storageSize) },
  ]);
}

/** @param {Api.ClassicSubscription[]} subscriptions */
const subscriptionTable = (subscriptions) =>
  section("Subscriptions", subscriptions, "None", [
    { label: "Subscription", cell: ({ name }) => name },
    { label: "Type", priority: 1, cell: ({ type }) => type ?? "Unknown" },
    { label: "Consumers", numeric: true, cell: ({ consumerCount }) => format.number(consumerCount) },
    { label: "Out", numeric: true, priority: 1, cell: ({ msgRateOut }) => format.rate(msgRateOut) },
    { label: "Backlog", numeric: true, cell: ({ msgBacklog }) => format.compact(msgBacklog) },
  ]);

/** @param {Api.ClassicClients} group */
function migrationPill({ blocksMigration, hasV5Client }) {
  if (!blocksMigration) return pill("Ready", "success");
  return hasV5Client === false ? pill("No V5 client", "danger") : pill("Blocks", "warning");
}

/** @param {Api.ClassicClients} group */
const clientNames = (group) => [
  describeRole(group),
  h("p", { class: "muted small" }, group.names.join(", "), group.count > group.names.length && ", …"),
];

/** @param {Api.ClassicClients[]} clients */
const clientTable = (clients) =>
  section("Clients", clients, "None is connected. Pulsar does not know the clients that are stopped.", [
    { label: "Clients", cell: clientNames },
    { label: "Host", priority: 1, cell: ({ host }) => host },
    { label: "Library", priority: 1, cell: ({ clientVersion }) => clientVersion || "Unknown" },
    { label: "Migration", cell: migrationPill },
  ]);

/** @param {Api.ClassicTopicDetails} topic */
export const isLeftover = ({ partitionCount, partitions }) =>
  partitionCount !== null && partitions.length === 0;

/** @param {Api.ClassicTopicDetails} topic */
const leftoverBanner = ({ remoteName }) =>
  banner({
    tone: "warning",
    title: "Only this name is left. None of its partitions exists.",
    text: [
      "Pulsar keeps such a name when a migrated topic is deleted. If no application uses it, remove it with ",
      h("code", {}, `pulsar-admin topics delete-partitioned-topic ${api.shellQuote(remoteName)}`),
    ],
  });

/** @param {Api.ClassicTopicDetails} topic */
function describeTopic(topic) {
  const { stats, partitionCount, partitions, isTruncated, loss } = topic;
  if (isLeftover(topic)) return leftoverBanner(topic);

  const lacksPartitions = !stats && partitionCount !== null;
  const reported = `Pulsar reported ${format.number(partitions.length)} of ${format.number(partitionCount)} partitions.`;
  return [
    loss && banner({ tone: "danger", title: loss.summary, text: loss.fix }),
    facts({
      "Name in Pulsar": topic.remoteName,
      [loss ? "Partitions, with the migrated ones" : "Partitions"]: describePartitions(partitionCount),
      "Messages in": `${format.rate(stats?.msgRateIn)} (${format.byteRate(stats?.byteRateIn)})`,
      Backlog: stats ? format.count(stats.msgBacklog, "entry", "entries") : "Unknown",
      Storage: format.bytes(stats?.storageSize),
    }),
    lacksPartitions &&
      banner({ tone: "warning", title: reported, text: "The totals are therefore unknown." }),
    !loss && adviceBanners(topic),
    partitionCount !== null && partitionChart(topic),
    subscriptionTable(topic.subscriptions),
    clientTable(topic.clients),
    isTruncated && h("p", { class: "muted small" }, "Each table shows at most 1,000 rows."),
  ];
}

/** @param {string} name `tenant/namespace/topic`, with the cluster's prefix. */
function openDetails(name) {
  const actions = h("div", { class: "row classic-actions" }, migrateButton(name));
  const details = h("div", { class: "stack" });
  const body = h("div", { class: "stack" }, actions, details);
  const content = h("div", { class: "stack classic-details" }, body);
  const dialog = openDialog({ title: verbatim(name.split("/").at(-1)), content, wide: true });

  const polling = poll({
    element: body,
    load: () => api.get(api.path("scalable-classic-topics", name)),
    show(topic) {
      actions.hidden = isLeftover(topic) || Boolean(topic.loss);
      render(details, describeTopic(topic));
    },
    intervalMs: INTERVAL_MS,
  });
  dialog.addEventListener("close", () => {
    polling.stop();
    if (params.get("topic") === name) params.set({ topic: null });
  });
}

/** Open the topic that the parameter `topic` names, now and whenever it changes. */
export function mountDetails() {
  const openSelected = () => params.get("topic") && openDetails(params.get("topic"));
  params.subscribe(["topic"], openSelected);
  openSelected();
}
