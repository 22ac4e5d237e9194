/** The global search and the namespace switcher. */

import { api, config, deniedReason, pageUrl, topicUrl } from "../kit/index.js";
import { subscriptionUrl } from "../stats/subscriptions.js";
import { openPicker } from "./picker.js";

const MAX_RESULTS = 8;

export function openSearch() {
  const links = (selector) => [...document.querySelectorAll(selector)];
  const actions = links("#actions a[href]").map((link) => ({ label: link.textContent, href: link.href }));
  if (!config.attached && !deniedReason("admin", config.namespace)) {
    actions.push({
      label: "Create topic",
      href: pageUrl("topics", { namespace: config.namespace, action: "create" }),
    });
  }
  openPicker({
    title: "Search",
    placeholder: "Topic, subscription, page or action",
    shortcuts: [
      ...actions.map((action) => ({ ...action, icon: "zap", note: "Action" })),
      ...links("a[data-page]").map((link) => ({
        label: link.dataset.page,
        href: link.href,
        icon: "arrow-right",
        note: "Page",
      })),
    ],
    async search(search) {
      const pages = await Promise.all([
        api.get("scalable-topics", { search, limit: MAX_RESULTS }),
        api.get("scalable-subscriptions", { search, limit: MAX_RESULTS }),
      ]);
      const [{ topics }, { subscriptions }] = pages;
      const results = [
        ...topics.map(({ name, namespace }) => ({
          label: name,
          note: namespace,
          icon: "layers",
          href: topicUrl(`${namespace}/${name}`),
        })),
        ...subscriptions.map((each) => ({
          label: each.name,
          note: each.topic,
          icon: "users",
          href: subscriptionUrl(each),
        })),
      ];
      return { results, hasMore: pages.some((page) => page.nextOffset !== null) };
    },
  });
}

export function openNamespaceSwitcher() {
  openPicker({
    title: "Switch namespace",
    placeholder: "tenant/namespace",
    shortcuts: [namespaceResult(null)],
    async search(search) {
      const { namespaces, nextOffset } = await api.get("namespaces", { search, limit: MAX_RESULTS });
      return { results: namespaces.map(namespaceResult), hasMore: nextOffset !== null };
    },
  });
}

function namespaceResult(namespace) {
  const url = new URL(
    /** @type {HTMLAnchorElement} */ (
      document.querySelector("#views [aria-current]") ?? document.querySelector("#sidebar [aria-current]")
    ).href,
  );
  if (namespace) url.searchParams.set("namespace", namespace);
  else url.searchParams.delete("namespace");
  return {
    label: namespace ?? "All namespaces",
    note: namespace === config.namespace && "Current",
    icon: "folder",
    href: url.href,
  };
}
