/** The list of Pulsar's classic topics, on the Topics page. */

import {
  api,
  banner,
  config,
  emptyState,
  format,
  params,
  remoteTable,
  render,
  resourceName,
} from "../kit/index.js";
import { blockersCell, nameReasons, reasonsCell } from "./advice.js";
import { describePartitions, mountDetails } from "./details.js";
import { CLASSIC_INTERVAL_MS, classicTopicsUrl } from "./notice.js";

/** @param {Api.ClassicTopicSummary} topic */
const fullName = (topic) => `${topic.namespace}/${topic.name}`;

/** @param {Api.ClassicTopicSummary} topic */
function nameCell(topic) {
  const name = fullName(topic);
  function onclick(event) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    params.set({ topic: name }, { push: true });
  }
  return resourceName(name, classicTopicsUrl({ topic: name }), { onclick });
}

/** @type {import("../kit/table.js").Column<Api.ClassicTopicSummary>[]} */
const columns = [
  { label: "Topic", sort: "name", cell: nameCell, phoneNote: nameReasons },
  {
    label: "Partitions",
    priority: 1,
    sort: "partitions",
    numeric: true,
    cell: ({ partitionCount }) => (partitionCount === 0 ? "–" : describePartitions(partitionCount)),
  },
  { label: "In", sort: "published", numeric: true, cell: ({ stats }) => format.rate(stats?.msgRateIn) },
  {
    label: "Out",
    priority: 2,
    sort: "delivered",
    numeric: true,
    cell: ({ stats }) => format.rate(stats?.msgRateOut),
  },
  {
    label: "Backlog",
    sort: "backlog",
    numeric: true,
    cell: ({ stats }) => format.compact(stats?.msgBacklog),
  },
  {
    label: "Storage",
    priority: 1,
    sort: "storage",
    numeric: true,
    cell: ({ stats }) => format.bytes(stats?.storageSize),
  },
  { label: "Reason to migrate", priority: 1, sort: "reasons", highestFirst: true, cell: reasonsCell },
  { label: "Clients in the way", priority: 1, cell: blockersCell },
];

/** @param {Api.ClassicTotals[]} clusters */
export function listNotices(clusters) {
  const isUnloaded = clusters.some(({ reachable, unknownTopics }) => reachable && unknownTopics > 0);
  const unloaded = isUnloaded ? " Those of an unloaded topic are unknown until you open it." : "";
  const warnings = clusters.flatMap(({ cluster, reachable, unknownTopics, notices }) => [
    ...(!reachable && unknownTopics > 0
      ? [`Cluster ${cluster} is unreachable, so the figures of its topics are unknown.`]
      : []),
    ...notices,
  ]);
  return [
    {
      title: "Classic topics are read-only here, and have no history, problems or messages.",
      text: `The figures can be two minutes old, and backlogs count entries.${unloaded}`,
    },
    ...warnings.map((text) => ({ tone: "warning", text })),
  ];
}

/**
 * @param {Element} element @param {Element} notices
 * @param {{search: () => ?string, noMatches: () => ?Node}} filter
 */
export function mountClassicList(element, notices, { search, noMatches }) {
  async function load(query) {
    const criteria = { namespace: config.namespace, search: search() };
    const page = await api.get("scalable-classic-topics", { ...criteria, ...query });
    return { ...page, rows: page.topics };
  }

  element.classList.add("classic-list");
  const text = "Those of attached Pulsar clusters appear here, if you may look up their whole namespace.";
  remoteTable(element, {
    label: "Classic topics",
    columns,
    key: fullName,
    sort: "-published",
    dependsOn: ["search"],
    intervalMs: CLASSIC_INTERVAL_MS,
    load,
    onShow: (page) => render(notices, listNotices(page.clusters).map(banner)),
    empty: () => noMatches() ?? emptyState({ icon: "layers", title: "No classic topics", text }),
  });
  mountDetails();
}
