/** The home page's list of problems. */

import { banner, button, format, h, render } from "../kit/index.js";
import { problemBanner, uncertaintyBanner } from "./problems.js";
import { watchDiagnosis } from "./store.js";

const COLLAPSED_COUNT = 5;

export function mountAttention(element) {
  let latest;
  let isExpanded = false;

  function toggle() {
    isExpanded = !isExpanded;
    show(latest);
  }

  function show(diagnosis) {
    latest = diagnosis;
    const { problems = [], total = 0 } = diagnosis ?? {};
    const shown = isExpanded ? problems : problems.slice(0, COLLAPSED_COUNT);
    render(
      element,
      shown.map((problem) => problemBanner(problem, { showResource: true })),
      uncertaintyBanner(diagnosis) ?? (total === 0 && allClear(diagnosis)),
      problems.length > COLLAPSED_COUNT &&
        h(
          "div",
          { class: "row", key: "more" },
          button(isExpanded ? "Show fewer" : "Show more", { onclick: toggle }),
          h("span", { class: "muted small" }, `${shown.length} of ${format.count(total, "problem")}`),
        ),
    );
  }

  watchDiagnosis(show);
}

function allClear({ status, checkedAtMs }) {
  const isStarting = status === "starting";
  return banner({
    tone: isStarting ? "accent" : "success",
    title: "Nothing needs attention.",
    text: isStarting ? "Some services are still starting." : `Checked ${format.relative(checkedAtMs)}.`,
  });
}
