/** The global search and the namespace switcher. */

import { scopeUrl } from "../admin/scopes.js";
import {
  api,
  can,
  config,
  creationDeniedReason,
  format,
  pageUrl,
  params,
  supports,
  topicUrl,
} from "../kit/index.js";
import { applicationUrl, subscriptionUrl } from "../stats/subscriptions.js";
import { openPicker } from "./picker.js";
import { findSettings } from "./search_settings.js";

const MAX_RESULTS = 8;
const MAX_APPLICATIONS = 3;
const MAX_APPLICATION_ROWS = 50;
const MAX_NAMESPACE_PAGES = 3;
const MAX_ROLES = 3;
/** One role can have many grants or tokens. */
const MAX_ROLE_ROWS = 50;
const ACCESS_TABS = { users: "Users", grants: "Grants", tokens: "Tokens", mappings: "Role mappings" };
const MAX_NAMESPACES = 50;
/** These parameters mean the same in every scope, so the switcher keeps them. */
const KEPT_PARAMETERS = ["name", "view", "tab"];

/**
 * Put the items that the search names in full first, so that no limit cuts them off.
 * @template Item
 * @param {Item[]} items @param {(item: Item) => boolean} isExact
 */
const exactFirst = (items, isExact) => items.toSorted((a, b) => Number(isExact(b)) - Number(isExact(a)));

export function openSearch() {
  const links = (selector) => [...document.querySelectorAll(selector)];
  const actions = links("#actions a[href]").map((link) => ({ label: link.textContent, href: link.href }));
  if (supports("createTopic") && !creationDeniedReason(config.namespace))
    actions.push({ label: "Create topic", href: pageUrl("topics", { action: "create" }) });

  const pages = links("a[data-page]").map((link) => ({ label: link.dataset.page, href: link.href }));
  pages.push({ label: "Topics with dead letters", href: pageUrl("topics", { status: "dead_letters" }) });
  if (can("superuser")) {
    for (const [tab, label] of Object.entries(ACCESS_TABS))
      pages.push({ label, href: pageUrl("access", { tab }) });
  }
  const distinctPages = [...new Map(pages.map((page) => [page.label, page])).values()];

  openPicker({
    title: "Search",
    placeholder: "Topic, namespace, application, subscription, setting, role or page",
    shortcuts: [
      ...actions.map((action) => ({ ...action, icon: "zap", note: "Action" })),
      ...distinctPages.map((page) => ({ ...page, icon: "arrow-right", note: "Page" })),
    ],
    search: searchResources,
  });
}

/** Only a superuser can list roles. A role leads to the first of these tabs that has it. */
async function findRoles(search) {
  if (!search || !can("superuser")) return { results: [], hasMore: false };
  const query = { search, limit: MAX_ROLE_ROWS };
  const pages = await Promise.all([
    api.get("grants", query),
    api.get("tokens", query),
    api.get("users", query),
  ]);

  const [{ grants, tenantAdmins = [] }, { tokens }, { users }] = pages;
  const places = [
    ...[...grants, ...tenantAdmins].map(({ role }) => ({ role, tab: "grants", text: role })),
    ...tokens.map(({ role }) => ({ role, tab: "tokens", text: role })),
    ...users.map(({ role, username }) => ({ role, tab: "users", text: username })),
  ].filter(({ role }) => role.toLowerCase().includes(search.toLowerCase()));

  const roles = exactFirst([...Map.groupBy(places, ({ role }) => role)], ([role]) => role === search);
  const results = roles.slice(0, MAX_ROLES).map(([role, [{ tab, text }]]) => ({
    label: role,
    note: "Role",
    icon: "key-round",
    href: pageUrl("access", { tab, search: text }),
  }));
  return { results, hasMore: roles.length > MAX_ROLES || pages.some((page) => page.nextOffset !== null) };
}

/** A role with a grant on one topic can list its namespace, but cannot open the namespace's page. */
async function findNamespaces(search) {
  if (!search) return { results: [], hasMore: false };
  const { namespaces, nextOffset } = await api.get("namespaces", { search, limit: MAX_NAMESPACES });

  const permitted = namespaces.filter((namespace) => can("lookup", namespace));
  const ranked = exactFirst(permitted, (namespace) => `/${namespace}`.endsWith(`/${search}`));
  const results = ranked.slice(0, MAX_NAMESPACE_PAGES).map((namespace) => ({
    label: namespace,
    note: "Namespace",
    icon: "folder",
    href: scopeUrl(namespace),
  }));
  return { results, hasMore: permitted.length > MAX_NAMESPACE_PAGES || nextOffset !== null };
}

/** @param {string} search */
async function findSubscriptions(search) {
  const [similar, exact] = await Promise.all([
    api.get("scalable-subscriptions", { search, limit: MAX_RESULTS }),
    search ? api.get("scalable-subscriptions", { name: search, limit: MAX_RESULTS }) : { subscriptions: [] },
  ]);
  const others = similar.subscriptions.filter(({ name }) => name !== search);
  return { ...similar, subscriptions: [...exact.subscriptions, ...others].slice(0, MAX_RESULTS) };
}

/** @param {string} search */
async function findApplications(search) {
  const page = await api.get("scalable-applications", { search, limit: MAX_APPLICATION_ROWS });
  const applications = exactFirst(page.applications, ({ name }) => name === search);
  const nextOffset = applications.length > MAX_APPLICATIONS ? MAX_APPLICATIONS : null;
  return { applications: applications.slice(0, MAX_APPLICATIONS), nextOffset };
}

/** @param {string} search */
export async function searchResources(search) {
  const [settings, namespaces, roles, ...pages] = await Promise.all([
    findSettings(search),
    findNamespaces(search),
    findRoles(search),
    findApplications(search),
    api.get("scalable-topics", { search, sort: "match", limit: MAX_RESULTS }),
    findSubscriptions(search),
  ]);
  const [{ applications }, { topics }, { subscriptions }] = pages;

  const results = [
    ...applications.map(({ name, topicCount }) => ({
      label: name,
      note: `Application on ${format.count(topicCount, "topic")}`,
      icon: "boxes",
      href: applicationUrl(name),
    })),
    ...settings,
    ...topics.map(({ name, namespace }) => ({
      label: name,
      note: namespace,
      icon: "layers",
      href: topicUrl(`${namespace}/${name}`),
    })),
    ...namespaces.results,
    ...roles.results,
    ...subscriptions.map((subscription) => ({
      label: subscription.name,
      note: subscription.topic,
      icon: "users",
      href: subscriptionUrl(subscription),
    })),
  ];

  const hasMore = namespaces.hasMore || roles.hasMore || pages.some((page) => page.nextOffset !== null);
  return { results, hasMore };
}

export function openNamespaceSwitcher() {
  openPicker({
    title: "Switch namespace",
    placeholder: "tenant/namespace",
    shortcuts: [namespaceResult(null)],
    async search(search) {
      const { namespaces, nextOffset } = await api.get("namespaces", { search, limit: MAX_NAMESPACES });
      return { results: namespaces.map(namespaceResult), hasMore: nextOffset !== null };
    },
  });
}

/** Return the URL of the current page in another scope. A page about one topic or namespace leads to its list. */
function switchUrl(namespace) {
  const section = /** @type {HTMLAnchorElement} */ (document.querySelector("#sidebar [aria-current]"));
  const path = (config.pageNamespace ? section : location).pathname.slice(config.root.length);
  const kept = config.pageNamespace ? [] : KEPT_PARAMETERS.map((name) => [name, params.get(name)]);
  return pageUrl(path, { ...Object.fromEntries(kept), namespace });
}

function namespaceResult(namespace) {
  return {
    label: namespace ?? "All namespaces",
    note: namespace === config.namespace && "Current",
    icon: "folder",
    href: switchUrl(namespace),
  };
}
