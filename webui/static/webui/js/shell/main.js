/** Start the controls that every page shares. */

import { byId, h, live, render } from "../kit/index.js";
import { watchCounts } from "./counts.js";
import { watchHealth } from "./health.js";
import { openChangePassword } from "./password.js";
import { openNamespaceSwitcher, openSearch } from "./search.js";
import { mountTimeRange } from "./time_range.js";

const STATUSES = {
  live: ["Live", "success"],
  connecting: ["Connecting…", ""],
  reconnecting: ["Reconnecting…", "warning"],
  stale: ["Out of date", "warning"],
  // Beside an application's name, "Paused" alone would claim that its deliveries have stopped.
  paused: ["Updates paused", "accent"],
  gone: ["Disconnected", "danger"],
};

function showLiveStatus() {
  const [text, tone] = STATUSES[live.status] ?? [];
  Object.assign(byId("live"), { hidden: !text, className: text ? `pill ${tone}` : "" });
  byId("live").dataset.status = live.status ?? "";
  render(byId("live"), h("span", { class: "dot" }), text);
  byId("pause").ariaPressed = String(live.paused);
}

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
