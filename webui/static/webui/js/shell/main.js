/** Start the controls that every page shares. */

import { byId, config, followHistory, h, live, render } from "../kit/index.js";
import { watchLogin } from "./ended_login.js";
import { watchHealth, watchProblemCount } from "./health.js";
import { loadAhead } from "./load_ahead.js";
import { showIfMissing } from "./missing_namespace.js";
import { openNamespacePage } from "./namespace_page.js";
import { openChangePassword } from "./password.js";
import { rememberPlaces } from "./return_path.js";
import { openNamespaceSwitcher, openSearch } from "./search.js";
import { mountTimeRange } from "./time_range.js";

/** A working connection has no label. Beside a name, "Live" would read as the state of that application. */
const FAILURES = {
  reconnecting: ["Reconnecting…", "warning"],
  stale: ["Out of date", "warning"],
  gone: ["Disconnected", "danger"],
};

function showLiveStatus() {
  const [text, tone] = FAILURES[live.status] ?? [];
  const element = byId("live");

  // Screen readers announce a failure only if its region was already on the page.
  element.className = text ? `pill ${tone}` : "visually-hidden";
  element.dataset.status = live.status ?? "";
  render(element, text && [h("span", { class: "dot" }), text]);
}

followHistory();
rememberPlaces();
loadAhead();
mountTimeRange();

// On a phone, the tabs scroll sideways.
const currentTab = /** @type {?HTMLElement} */ (document.querySelector(".tabs [aria-current]"));
if (currentTab) {
  const tabs = currentTab.parentElement;
  const centre = () =>
    (tabs.scrollLeft = currentTab.offsetLeft - (tabs.clientWidth - currentTab.offsetWidth) / 2);
  const observer = new ResizeObserver(centre);
  for (const element of [tabs, ...tabs.children]) observer.observe(element);
}

live.addEventListener("change", showLiveStatus);
document.addEventListener("visibilitychange", () => document.hidden || live.refresh());
byId("switch-namespace").addEventListener("click", openNamespaceSwitcher);
byId("open-namespace").addEventListener("click", openNamespacePage);
byId("open-search").addEventListener("click", openSearch);
document.getElementById("change-password")?.addEventListener("click", openChangePassword);
addEventListener("keydown", (event) => {
  if (!(event.ctrlKey || event.metaKey) || event.key.toLowerCase() !== "k") return;
  event.preventDefault();
  if (!document.querySelector("dialog[open]")) openSearch();
});
// The Tenants page is where a namespace is created.
const shownNamespace = config.topic ? null : (config.pageNamespace ?? config.namespace);
if (shownNamespace && !location.pathname.endsWith("/tenants")) showIfMissing(shownNamespace);
watchLogin();
watchHealth(byId("health"));
watchProblemCount(byId("problem-count"));
