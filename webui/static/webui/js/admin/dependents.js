/** Who depends on a topic, a namespace or a grant. */

import { api, facts, format, h, isAttached, pill, timestamp } from "../kit/index.js";
import { isInternal, subscriptionUrl } from "../stats/subscriptions.js";
import { INSTALLATION } from "./scopes.js";

const MAX_LISTED = 200;
const MAX_NAMED = 8;
const NO_WRITES = "None recorded in the last 30 days";

/** @param {string} topic */
export async function loadDependents(topic) {
  const [{ writers, nextOffset }, stats] = await Promise.all([
    api.get("scalable-writers", { topic, sort: "lastWrite", descending: true, limit: MAX_LISTED }),
    api.get(api.path("scalable", topic, "stats", "summary")),
  ]);
  return {
    stats,
    writers,
    noWriters: isAttached(topic) ? "Unknown, because they write to Pulsar" : NO_WRITES,
    hasMoreWriters: nextOffset !== null,
    subscriptions: stats.subscriptions.filter(({ name }) => !isInternal(name)),
  };
}

/** @typedef {Awaited<ReturnType<typeof loadDependents>>} Dependents */

/** @param {Api.SubscriptionSummary} subscription */
export function describeUse({ topic, msgBacklog, consumerCount }) {
  const consumers = format.count(consumerCount, "consumer");
  if (msgBacklog === null) return `backlog unknown, ${consumers}`;
  const backlog = isAttached(topic)
    ? format.count(msgBacklog, "entry", "entries")
    : format.number(msgBacklog);
  return `backlog ${backlog}, ${consumers}`;
}

/** @param {Dependents} dependents */
export function listDependents({ writers, noWriters, hasMoreWriters, subscriptions }) {
  const item = (name, note) => h("li", {}, name, " ", h("span", { class: "muted" }, note));
  const section = (title, items, emptyText) => [
    h("h3", {}, title),
    items.length > 0
      ? h("ul", { class: "bulk-rows", tabindex: 0, "aria-label": title }, items)
      : h("p", { class: "muted" }, emptyText),
  ];

  const writerItems = writers.map(({ role, isPeer, lastWriteAtMs }) =>
    item(h("span", { translate: "no" }, role, isPeer && [" ", pill("Peer")]), [
      "wrote ",
      timestamp(lastWriteAtMs),
    ]),
  );
  const subscriptionItems = subscriptions.map((subscription) =>
    item(
      h("a", { href: subscriptionUrl(subscription), translate: "no" }, subscription.name),
      describeUse(subscription),
    ),
  );
  return [
    section(hasMoreWriters ? `Writers (the latest ${MAX_LISTED})` : "Writers", writerItems, noWriters),
    section("Subscriptions", subscriptionItems, "None"),
  ];
}

/** @param {string[]} names */
export function nameSome(names, hasMore = false) {
  const distinct = [...new Set(names)];
  const named = distinct.slice(0, MAX_NAMED).join(", ");
  if (hasMore) return `${named} and more`;
  return distinct.length > MAX_NAMED
    ? `${named} and ${format.number(distinct.length - MAX_NAMED)} more`
    : named;
}

/** One line for a row of a list. @param {Dependents} dependents */
export function summarizeDependents({ writers, noWriters, hasMoreWriters, subscriptions }) {
  const none = noWriters === NO_WRITES ? "no recorded writer" : "writers unknown";
  const roles = writers.map(({ role, lastWriteAtMs }) => `${role} (${format.relative(lastWriteAtMs)})`);
  const readers = subscriptions.map((subscription) => `${subscription.name} (${describeUse(subscription)})`);
  return [
    roles.length > 0 ? `written by ${nameSome(roles, hasMoreWriters)}` : none,
    readers.length > 0 ? `read by ${nameSome(readers)}` : "no subscription",
  ].join(" · ");
}

/** @param {string} topic */
export async function isProtected(topic) {
  const { settings } = await api.get(api.path("scalable", topic, "settings"));
  return settings.some(({ name, value }) => name === "deletionProtection" && value);
}

/** Return a warning if deleting a topic can delete a classic topic's schema. @param {string} topic */
export async function findSharedSchemaWarning(topic) {
  if (!isAttached(topic)) return null;

  const { classicNamesake } = await api.get(api.path("scalable", topic, "attachment"));
  if (classicNamesake === false) return null;
  return classicNamesake
    ? "A classic topic has the same name. This deletes the schema that they share."
    : "If a classic topic has the same name, this deletes the schema that they share.";
}

/** A failure to find the dependents must not prevent a deletion. @param {Error} error */
export const describeUnknown = (error) => `Cannot tell who is affected. ${error.message}`;

/** Return an element that shows the content once it has loaded. @param {Promise<any>} loading */
export function whenLoaded(loading) {
  const element = h("div", { class: "stack bulk-summary", role: "status" }, "Finding who is affected…");
  loading
    .catch(describeUnknown)
    .then((content) => element.replaceChildren(h("div", { class: "stack" }, content)));
  return element;
}

/** @param {string} namespace */
export async function describeNamespaceDependents(namespace, /** @type {(shown: object) => void} */ onLoad) {
  const query = { namespace, limit: MAX_LISTED };
  const [written, read] = await Promise.all([
    api.get("scalable-writers", { ...query, sort: "lastWrite", descending: true }),
    api.get("scalable-applications", query),
  ]);
  onLoad(read);
  const roles = written.writers.map((writer) => writer.role);
  const names = read.applications.map((application) => application.name);
  return facts({
    Writers: nameSome(roles, written.nextOffset !== null) || NO_WRITES,
    Subscriptions: nameSome(names, read.nextOffset !== null) || "None",
  });
}

/**
 * Return what stops if a grant keeps only these actions.
 * @param {Api.RoleGrant} grant @returns {Promise<import("./change_list.js").Effect[]>}
 */
export async function findGrantEffects({ scope, role, actions }) {
  if (scope === INSTALLATION) return [];

  let page;
  try {
    page = await api.get("scalable-grant-uses", { scope, role, keep: actions.join(","), limit: MAX_LISTED });
  } catch (error) {
    return [
      { harmful: true, description: `may stop applications, which could not be listed (${error.reason})` },
    ];
  }

  const effects = page.uses.map((use) => ({
    topic: use.topic,
    harmful: true,
    description: use.subscription
      ? `stops ${use.role} from consuming ${use.subscription}`
      : `rejects ${use.role}, which last wrote ${format.relative(use.lastWriteAtMs)}`,
  }));
  if (page.nextOffset !== null) return [...effects, { harmful: true, description: "stops more than these" }];
  if (page.complete === false)
    return [...effects, { harmful: true, description: "may stop applications that were not examined" }];
  if (effects.length > 0) return effects;
  return [{ harmful: false, description: "stops no recorded writer and no subscription of this role" }];
}
