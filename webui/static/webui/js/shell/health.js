/** The summary of the diagnosis in the sidebar. */

import { severityTone } from "../diagnosis/problems.js";
import { watchDiagnosis } from "../diagnosis/store.js";
import { format, h, pageUrl, render } from "../kit/index.js";

const MAX_SERVICES = 2;

export function watchHealth(element) {
  function display(tone, title, lines = []) {
    render(
      element,
      h("span", { class: `dot ${tone}` }),
      h("b", {}, title),
      lines.map((line) => h("p", { class: "small" }, line)),
    );
  }

  // The box describes the present, whatever time the page shows.
  element.href = pageUrl("problems", { range: null });

  watchDiagnosis((diagnosis) => {
    if (!diagnosis) return display("", "Health unknown");
    const { status, total, problems, checkedAtMs } = diagnosis;
    if (status === "starting") return display("accent", "Starting", ["Waiting for some services"]);
    if (status === "healthy")
      return display(
        "success",
        "No problems",
        checkedAtMs ? [`Checked ${format.relative(checkedAtMs)}`] : [],
      );
    const services = problems.filter(({ kind }) => kind === "service").slice(0, MAX_SERVICES);
    const lines = services.map(({ summary }) => summary.split(". ")[0]);
    display(
      severityTone(status),
      format.count(total, "problem"),
      lines.length > 0 ? lines : ["View the timeline"],
    );
  });
}
