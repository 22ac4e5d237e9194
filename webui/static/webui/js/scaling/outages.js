/** The failed services that stop the autoscaler for all topics. */

import { problemBanner } from "../diagnosis/problems.js";
import { watchDiagnosis } from "../diagnosis/store.js";
import { banner, can, render } from "../kit/index.js";

const AUTOSCALER_SERVICES = ["autoscaler", "beat", "worker"];
const LOAD_NOTE = "Scaling windows and new consumers still cause splits.";

const unnamedOutage = () =>
  banner({
    tone: "warning",
    title: "A service of the cluster has failed, so topics may not scale.",
    text: "An administrator can see which one. Each topic's Autoscaling tab says whether it is waiting for load data.",
  });

/**
 * Show each such service once, instead of every topic that waits for it.
 * @param {Element} element @param {{needsLoad: boolean}} options Whether to include the load reporter.
 */
export function showOutages(element, { needsLoad }) {
  const causes = needsLoad ? [...AUTOSCALER_SERVICES, "spark"] : AUTOSCALER_SERVICES;

  watchDiagnosis((diagnosis) => {
    // Other users learn only the number of failed services.
    if (!can("superuser")) return render(element, diagnosis?.counts.service > 0 && unnamedOutage());

    const problems = diagnosis?.problems ?? [];
    const outages = problems.filter(
      ({ kind, details }) => kind === "service" && causes.includes(details.cause),
    );
    const isOnlyLoad = outages.every(({ details }) => details.cause === "spark");
    render(
      element,
      outages.map((outage) => problemBanner(outage, { note: isOnlyLoad && LOAD_NOTE })),
    );
  });
}
