/** The home page's list of problems. */

import { banner, format, h, pageUrl, render } from "../kit/index.js";
import { createGroupList, groupProblems, urgency } from "./groups.js";
import { uncertaintyBanner } from "./problems.js";
import { isSilenced } from "./silences.js";
import { describeOmitted, watchProblems } from "./store.js";

/** The list is longer only if more groups are critical. */
const MAX_GROUPS = 10;

export function mountAttention(element) {
  /** @type {?Api.Diagnosis} */
  let diagnosis;
  const groupList = createGroupList(show);

  function show() {
    const { silenced = [], problems = [] } = Object.groupBy(diagnosis?.problems ?? [], (problem) =>
      isSilenced(problem) ? "silenced" : "problems",
    );
    const groups = groupProblems(problems);
    const shown = groups.filter((group, index) => index < MAX_GROUPS || urgency(group) === 2);
    const omitted = diagnosis && describeOmitted(diagnosis);
    const hasMore = shown.length < groups.length || omitted;

    render(
      element,
      shown.length > 0 && groupList(shown, { isOnly: shown.length === 1 }),
      omitted && h("p", { class: "muted small" }, omitted),
      hasMore && h("a", { href: pageUrl("problems", { range: null }) }, "More problems"),
      uncertaintyBanner(diagnosis) ?? (diagnosis.total === silenced.length && allClear(diagnosis)),
      silenced.length > 0 &&
        h(
          "a",
          { key: "silenced", href: pageUrl("problems", { range: null }) },
          format.count(silenced.length, "silenced problem"),
        ),
    );
  }

  watchProblems((latest) => {
    diagnosis = latest;
    show();
  });
}

/** @param {Api.Diagnosis} diagnosis */
function allClear({ status, checkedAtMs }) {
  const isStarting = status === "starting";
  return banner({
    tone: isStarting ? "accent" : "success",
    title: "Nothing needs attention.",
    text: isStarting ? "Some services are still starting." : `Checked ${format.relative(checkedAtMs)}.`,
  });
}
