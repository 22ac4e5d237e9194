/** Start the controls that every page shares. */

import { byId, h, live, params, render, TIME_RANGES, timeRange } from "../kit/index.js";
import { watchCounts } from "./counts.js";
import { watchHealth } from "./health.js";
import { openChangePassword } from "./password.js";
import { openNamespaceSwitcher, openSearch } from "./search.js";

const STATUSES = {
  live: ["Live", "success"],
  connecting: ["Connecting…", ""],
  reconnecting: ["Reconnecting…", "warning"],
  stale: ["Out of date", "warning"],
  paused: ["Paused", "accent"],
  gone: ["Disconnected", "danger"],
};

function showLiveStatus() {
  const [text, tone] = STATUSES[live.status] ?? [];
  Object.assign(byId("live"), { hidden: !text, className: text ? `pill ${tone}` : "" });
  byId("live").dataset.status = live.status ?? "";
  render(byId("live"), h("span", { class: "dot" }), text);
  byId("pause").ariaPressed = live.paused;
}

function showTimeRange() {
  const { key } = timeRange();
  if (rangeSelect) rangeSelect.value = key;
  if (!params.get("range")) return;
  for (const link of document.querySelectorAll("a[data-page]")) {
    const url = new URL(link.href);
    url.searchParams.set("range", key);
    link.href = url;
  }
}

const rangeSelect = byId("time-range");
rangeSelect?.append(...[...TIME_RANGES].map(([value, { label }]) => h("option", { value }, label)));
rangeSelect?.addEventListener("change", () => params.set({ range: rangeSelect.value }));
params.subscribe(["range"], showTimeRange);
showTimeRange();

// On a phone, the tabs scroll sideways.
const currentTab = document.querySelector(".tabs [aria-current]");
if (currentTab) {
  const tabs = currentTab.parentElement;
  const centre = () =>
    (tabs.scrollLeft = currentTab.offsetLeft - (tabs.clientWidth - currentTab.offsetWidth) / 2);
  const observer = new ResizeObserver(centre);
  for (const element of [tabs, ...tabs.children]) observer.observe(element);
}

live.addEventListener("change", showLiveStatus);
byId("pause").addEventListener("click", () => live.setPaused(!live.paused));
byId("switch-namespace").addEventListener("click", openNamespaceSwitcher);
byId("open-search").addEventListener("click", openSearch);
document.getElementById("change-password")?.addEventListener("click", openChangePassword);
addEventListener("keydown", (event) => {
  if (!(event.ctrlKey || event.metaKey) || event.key.toLowerCase() !== "k") return;
  event.preventDefault();
  if (!document.querySelector("dialog[open]")) openSearch();
});
watchHealth(byId("health"));
watchCounts();
