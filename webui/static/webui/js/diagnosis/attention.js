/** The home page's list of problems. */

import { banner, format, h, pageUrl, render } from "../kit/index.js";
import { createGroupList, groupProblems } from "./groups.js";
import { uncertaintyBanner } from "./problems.js";
import { watchDiagnosis } from "./store.js";

/** The list is longer only if more groups are critical. */
const MAX_GROUPS = 10;

/** @param {import("./groups.js").Group} group */
function urgency({ severity, isSilenced }) {
  if (isSilenced) return 0;
  return severity === "critical" ? 2 : 1;
}

export function mountAttention(element) {
  /** @type {?Api.Diagnosis} */
  let diagnosis;
  const groupList = createGroupList(show);

  function show() {
    const groups = groupProblems(diagnosis?.problems ?? []).sort((a, b) => urgency(b) - urgency(a));
    const shown = groups.filter((group, index) => index < MAX_GROUPS || urgency(group) === 2);
    const hasMore = shown.length < groups.length || Boolean(diagnosis?.nextOffset);

    render(
      element,
      shown.length > 0 && groupList(shown, { isOnly: shown.length === 1 }),
      hasMore && h("a", { href: pageUrl("problems", { range: null }) }, "More problems"),
      uncertaintyBanner(diagnosis) ?? (diagnosis.total === 0 && allClear(diagnosis)),
    );
  }

  watchDiagnosis((latest) => {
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
