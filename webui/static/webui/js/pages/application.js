/** One application: the subscriptions in the scope that have the name in the `name` parameter. */

import {
  api,
  banner,
  bindFilters,
  button,
  byId,
  config,
  emptyState,
  format,
  h,
  kpi,
  localTable,
  pageUrl,
  params,
  pill,
  poll,
  render,
  resourceName,
  timestamp,
  topicUrl,
} from "../kit/index.js";
import {
  listColumns,
  subscriptionCsvFields,
  subscriptionEnvironment,
  subscriptionKey,
  subscriptionNamespace,
  subscriptionUrl,
} from "../stats/subscriptions.js";
import { subscriptionActions } from "./bulk_actions.js";
import { noMatches, widenScopeButton } from "./filters.js";

const MAX_SUBSCRIPTIONS = 1000;
const MAX_WRITERS = 1000;
const MAX_ENVIRONMENTS = 8;
const name = params.get("name");
const filters = bindFilters(byId("filters"));
/** @type {Api.ListedSubscription[]} */
let subscriptions = [];

/** @param {Api.ListedSubscription} row */
function matchesFilter({ topic, topicProperties }) {
  const text = params.get("topic", "").trim().replace("topic://", "").toLowerCase();
  const pairs = Object.entries(topicProperties).map((pair) => pair.join("=").toLowerCase());
  return topic.toLowerCase().includes(text) || pairs.includes(text);
}

/** @param {Api.ListedSubscription} row */
function deadLettersCell({ deadLetterTopic, deadLetters }) {
  if (!deadLetterTopic) return "–";
  const label = deadLetters ? pill(format.number(deadLetters), "warning") : "View";
  return h("a", { href: topicUrl(deadLetterTopic, "messages"), title: deadLetterTopic }, label);
}

const columns = [
  {
    label: "Topic",
    sort: "topic",
    fullText: (row) => row.topic,
    phoneNote: ({ pause, deadLetters }) =>
      [pause && "Paused", deadLetters && format.count(deadLetters, "dead letter")]
        .filter(Boolean)
        .join(" · "),
    cell: (row) => resourceName(row.topic, subscriptionUrl(row)),
  },
  listColumns.status,
  listColumns.type,
  listColumns.consumers,
  listColumns.rate,
  { label: "Dead letters", priority: 1, sort: "deadLetters", numeric: true, cell: deadLettersCell },
  listColumns.backlog,
  listColumns.lag,
  listColumns.clears,
];

function empty() {
  return emptyState({
    icon: "boxes",
    title: "No subscriptions have this name",
    text: config.namespace && `This page covers only ${config.namespace}.`,
    actions: [button("View applications", { href: pageUrl("applications") }), widenScopeButton()],
  });
}

const table = localTable(byId("subscriptions"), {
  label: "Subscriptions",
  columns,
  key: subscriptionKey,
  sort: "topic",
  pageSize: 50,
  filter: matchesFilter,
  dependsOn: filters,
  bulk: { ...subscriptionActions, name: (row) => row.topic },
  csv: { filename: "subscriptions", fields: subscriptionCsvFields },
  tools: byId("tools"),
  onSelect: showEnvironments,
  empty: () => (subscriptions.length > 0 ? noMatches("topics", filters) : empty()),
});

/** Offer to select one environment's subscriptions, in place of any others. */
function showEnvironments() {
  const groups = [...Map.groupBy(subscriptions.filter(matchesFilter), subscriptionEnvironment)];
  groups.sort(([a], [b]) => a.localeCompare(b));

  const buttons = groups.slice(0, MAX_ENVIRONMENTS).map(([environment, rows]) => {
    const isSelected = table.selection.equals(rows);
    return button(`Select ${environment} (${format.number(rows.length)})`, {
      "aria-pressed": isSelected,
      title: [...new Set(rows.map(subscriptionNamespace))].join("\n"),
      onclick: () => table.selection.replace(isSelected ? [] : rows),
    });
  });
  render(byId("environments"), groups.length > 1 && buttons);
}

function totals() {
  const known = (field) => subscriptions.map((row) => row[field]).filter(Number.isFinite);
  const sum = (field) => (known(field).length > 0 ? known(field).reduce((a, b) => a + b) : null);
  const count = (predicate) => subscriptions.filter(predicate).length;
  const namespaces = new Set(subscriptions.map(subscriptionNamespace));
  const paused = count((row) => row.pause);

  return [
    kpi({
      label: "Topics",
      value: format.number(subscriptions.length),
      note:
        paused > 0 ? `${format.number(paused)} paused` : `In ${format.count(namespaces.size, "namespace")}`,
    }),
    kpi({
      label: "Backlog",
      value: format.compact(sum("msgBacklog")),
      note: `${format.rate(sum("msgAckRate"))} acknowledged`,
    }),
    kpi({
      label: "Worst lag",
      value: format.duration(Math.max(...known("lagMs"))),
      note: `${format.number(count((row) => row.lagging))} lagging`,
    }),
    kpi({
      label: "Consumers",
      value: format.number(sum("consumerCount")),
      note: `On ${format.count(
        count((row) => row.consumerCount > 0),
        "topic",
      )}`,
    }),
    kpi({
      label: "Dead letters",
      value: format.compact(sum("deadLetters")),
      note: sum("deadLetters") ? `On ${format.count(known("deadLetters").length, "topic")}` : "None reported",
    }),
  ];
}

/** @param {Api.SubscriptionSummaryPage} page */
function show(page) {
  ({ subscriptions } = page);
  byId("filters").hidden = byId("totals").hidden = subscriptions.length === 0;
  render(byId("totals"), totals());
  render(
    byId("incomplete"),
    page.nextOffset !== null &&
      banner({
        tone: "warning",
        title: `This page covers ${format.number(subscriptions.length)} of ${format.count(page.total, "subscription")}.`,
        text: "Switch to a namespace to see the others.",
      }),
  );
  table.update(subscriptions);
  showEnvironments();
}

function showWrittenTopics() {
  const element = byId("written");
  const written = localTable(element, {
    label: "Written topics",
    prefix: "written-",
    pageSize: 10,
    sort: "topic",
    key: ({ topic, role, isPeer }) => `${topic}/${role}/${isPeer}`,
    /** @type {import("../kit/table.js").Column<Api.Writer>[]} */
    columns: [
      { label: "Topic", sort: "topic", cell: ({ topic }) => resourceName(topic, topicUrl(topic, "connect")) },
      { label: "Role", sort: "role", cell: (writer) => writer.role },
      {
        label: "Last write",
        sort: "lastWriteAtMs",
        numeric: true,
        cell: (writer) => timestamp(writer.lastWriteAtMs),
      },
    ],
    empty: () =>
      h(
        "p",
        { class: "muted" },
        "The roles of its subscriptions have no recorded write in the last 30 days.",
      ),
  });
  poll({
    element,
    intervalMs: 30_000,
    load: () =>
      api.get("scalable-writers", { namespace: config.namespace, application: name, limit: MAX_WRITERS }),
    show: (page) => written.update(page.writers),
  });
}

params.subscribe(filters, showEnvironments);
if (name) {
  render(
    byId("actions"),
    button("View problems", { icon: "triangle-alert", href: pageUrl("problems", { search: name }) }),
  );
  poll({
    element: byId("application"),
    load: () =>
      api.get("scalable-subscriptions", { namespace: config.namespace, name, limit: MAX_SUBSCRIPTIONS }),
    show,
  });
  showWrittenTopics();
} else {
  location.replace(pageUrl("applications"));
}
