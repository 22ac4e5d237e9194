/** The header above a topic's tabs. Its actions link to the tabs, which handle the `action` parameter. */

import { contactItems } from "../diagnosis/contact.js";
import {
  api,
  banner,
  button,
  byId,
  config,
  emptyState,
  loadingState,
  menu,
  pageUrl,
  params,
  pill,
  poll,
  propertyPills,
  render,
  showMissing,
} from "../kit/index.js";
import { mountAttachment } from "./attachment.js";
import { startWatch, topic } from "./store.js";
import { mountWritePauses, openPauseWrites } from "./write_pauses.js";

const REFRESH_INTERVAL_MS = 30_000;

function showActions() {
  render(
    byId("actions"),
    button("Produce message", {
      icon: "send",
      permission: "produce",
      needs: "produce",
      href: topic.url("messages", { action: "produce" }),
    }),
    menu("Actions", [
      button("Locate key", { icon: "crosshair", href: topic.url("overview", { action: "locate" }) }),
      button("Split or merge", {
        icon: "split",
        permission: "admin",
        href: topic.url("overview", { view: "table", state: "ACTIVE" }),
      }),
      button("Create subscription", {
        icon: "plus",
        permission: topic.subscriptionPermission,
        needs: "createSubscription",
        href: topic.url("subscriptions", { action: "create" }),
      }),
      button("Edit autoscaling policy", {
        icon: "gauge",
        permission: "admin",
        href: topic.url("autoscaling"),
      }),
      button("Pause writes…", {
        icon: "pause",
        permission: "admin",
        needs: "pauseWrites",
        onclick: () => openPauseWrites(topic.name),
      }),
      button("Delete topic", {
        icon: "trash-2",
        variant: "danger",
        permission: "admin",
        needs: "deleteTopic",
        href: topic.url("settings", { action: "delete" }),
      }),
    ]),
  );
}

/** @param {import("./watch.js").TopicState} data */
function statusPill({ active, detail }) {
  const policy = detail.policy?.policy;
  if (detail.operations.some((operation) => !operation.outcome)) return pill("Scaling", "accent");
  if (!policy?.enabled) return pill("Autoscaling off");
  if (active.length === 1 && policy.maxSegments === 1) return pill("Stays at one segment");
  return active.length >= policy.maxSegments && pill("At segment limit", "warning");
}

/**
 * Fill a part of the header from a REST resource. The part stays empty if the request fails.
 * @param {Element} element @param {"properties"|"subscriptions"} resource @param {Function} content
 * @param {{inherited?: boolean}} [query]
 */
function decorate(element, resource, content, query) {
  const { stop } = poll({
    load: () => api.get(topic.path(resource), query),
    show: (body) => render(element, content(body)),
    onError: () => render(element),
    intervalMs: REFRESH_INTERVAL_MS,
  });
  topic.gone.then(stop);
}

/** @param {Record<string, string>} properties */
function describeProperties({ owner, runbook, ...others }) {
  const contact = contactItems({ owner, runbook });
  return [contact, propertyPills(others, 3 - contact.length)];
}

/** Show the reason in place of the graph that waits for the watch, or else above the tab. */
function showBlocked(reason) {
  const message = { tone: "warning", title: "WebSockets are blocked", text: reason };
  const graph = document.getElementById("graph");
  if (graph && !topic.state)
    render(graph, reason ? emptyState({ icon: "unplug", ...message }) : loadingState());
  else render(byId("watch-notice"), reason && banner(message));
}

startWatch();
showActions();
params.subscribe(["range", "tz"], showActions);
decorate(byId("topic-properties"), "properties", describeProperties, { inherited: true });
decorate(
  byId("subscriptions-count"),
  "subscriptions",
  (page) => `${page.subscriptions.length}${page.nextOffset ? "+" : ""}`,
);

if (config.attached) mountAttachment();
else topic.subscribe((state) => render(byId("topic-status"), statusPill(state)));
if (!config.attached) topic.gone.then(mountWritePauses(byId("write-pauses"), topic.name).stop);
topic.onBlocked(showBlocked);

topic.gone.then((reason) => {
  byId("topic-status").hidden = true;
  const actions = [
    button("View topics", { variant: "primary", href: pageUrl("topics") }),
    button("Reload", { onclick: () => location.reload() }),
  ];
  showMissing({ title: "Topic unavailable", text: reason, actions });
});
