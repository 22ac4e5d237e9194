/** A topic's subscriptions tab. The `subscription` parameter selects one. */

import {
  api,
  banner,
  button,
  byId,
  config,
  emptyState,
  format,
  h,
  localTable,
  onAction,
  params,
  poll,
  render,
  supports,
  verbatim,
} from "../kit/index.js";
import {
  applicationsFirst,
  describeInternal,
  isInternal,
  isRecord,
  listColumns,
  subscriptionColumns,
  subscriptionUrl,
} from "../stats/subscriptions.js";
import { topic } from "./store.js";
import { openCreateSubscription } from "./subscription_actions.js";
import { mountSubscriptionDetail, showSubscription } from "./subscription_detail.js";

const MAX_SUMMARIES = 1000;

/** @type {Api.SubscriptionSummary[]} */
let subscriptions = [];
/** @type {?Api.BlockingTransaction} */
let blockedBy = null;
const find = (name) => subscriptions.find((each) => each.name === name);
const create = () => openCreateSubscription(subscriptions.map((row) => row.name));

/** @param {Api.SubscriptionSummary} row */
function selectionLink(row) {
  function onclick(event) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    params.set({ subscription: row.name, consumer: null, "jobs-offset": null });
  }
  return h(
    "a",
    { href: subscriptionUrl(row), "aria-current": row.name === params.get("subscription"), onclick },
    row.name,
  );
}

/** A phone has room for the backlog and the lag only without the status. */
const columns = {
  ...subscriptionColumns,
  status: listColumns.status,
  backlog: { ...subscriptionColumns.backlog, cell: backlogCell },
};

/** @param {Api.SubscriptionSummary} row */
function backlogCell(row) {
  const note = blockedBy && !isRecord(row.name) && `+${format.compact(blockedBy.msgWaiting)} blocked`;
  const title = "These messages wait behind an open transaction.";
  return [subscriptionColumns.backlog.cell(row), note && h("p", { class: "muted small", title }, note)];
}

const table = localTable(byId("subscriptions"), {
  label: "Subscriptions",
  sort: "name",
  pageSize: 10,
  key: (row) => row.name,
  columns: [
    {
      ...subscriptionColumns.name,
      value: applicationsFirst,
      cell: selectionLink,
      phoneNote: (row) => (row.pause ? "Paused" : ""),
    },
    ...(config.attached
      ? ["type", "status", "consumers", "rate", "backlog", "lag"]
      : ["type", "status", "consumers", "suggested", "rate", "backlog", "lag", "clears"]
    ).map((name) => columns[name]),
  ],
  empty: () =>
    emptyState({
      icon: "users",
      title: "No subscriptions yet",
      text: supports("createSubscription") && "Create one to keep messages until a consumer has read them.",
    }),
});

/** @param {string} name @param {Api.SubscriptionSummary} [selected] */
function describeSelection(name, selected) {
  if (!selected) {
    const isComplete = subscriptions.length < MAX_SUMMARIES;
    const text = isComplete
      ? "This topic has no subscription named "
      : "The list does not have the subscription ";
    return banner({ tone: "warning", text: [text, verbatim(name), "."] });
  }
  return (
    isRecord(name) &&
    banner({
      text: `This is the server's ${describeInternal(name)}. Nothing waits in it. The list of messages shows what became of each dead letter.`,
      actions: button("View messages", { href: topic.url("messages") }),
    })
  );
}

function show() {
  table.update(subscriptions);
  byId("lag-hint").hidden = !subscriptions.some(({ lagMs, lagExact }) => lagMs > 0 && lagExact === false);

  const name = params.get("subscription");
  const selected = find(name);
  showSubscription(selected);
  byId("selection").classList.toggle("record", Boolean(selected && isRecord(name)));
  render(byId("selection-note"), name && describeSelection(name, selected));
}

mountSubscriptionDetail();
const { stop } = poll({
  element: byId("subscriptions"),
  load: () => api.get(topic.path("stats", "summary")),
  show(stats) {
    ({ subscriptions, blockedBy } = stats);
    // Keep the default in the URL, so that the buttons do not switch to another subscription as backlogs
    // change.
    const first = subscriptions.find(({ name }) => !isInternal(name)) ?? subscriptions[0];
    if (!params.get("subscription")) params.set({ subscription: first?.name });
    show();
  },
});
params.subscribe(["subscription", "consumer"], show);
topic.gone.then(() => {
  stop();
  showSubscription();
});
render(
  byId("create-subscription"),
  button("Create subscription", {
    icon: "plus",
    variant: "primary",
    permission: "consume",
    needs: "createSubscription",
    onclick: create,
  }),
);
if (supports("createSubscription")) onAction("create", create);
