/** The cluster health indicator in the sidebar. */

import { api, format, h, poll, render } from "../kit/index.js";

const MAX_NAMES = 2;

export function watchHealth(element) {
  function display(tone, title, ...lines) {
    render(element, h("span", { class: `dot ${tone}` }), h("b", {}, title), lines.map((line) => h("p", { class: "small" }, line)));
  }

  function show({ status, components, autoscalerLastRunMs }) {
    const autoscaler = autoscalerLastRunMs ? `Autoscaler ran ${format.relative(autoscalerLastRunMs)}` : "Autoscaler has not run";
    const isHealthy = (component) => component.status === "healthy";
    if (status === "healthy") {
      const count = (kind) => format.count(components.filter((component) => component.kind === kind && isHealthy(component)).length, kind);
      display("success", "All services healthy", components.length > 0 && `${count("node")} · ${count("worker")}`, autoscaler);
    } else {
      const problems = components.filter((component) => !isHealthy(component)).map((component) => `${component.name}: ${component.status}`);
      const more = problems.length > MAX_NAMES && `and ${problems.length - MAX_NAMES} more`;
      display("warning", "Cluster degraded", ...problems.slice(0, MAX_NAMES), more, autoscaler);
    }
  }

  poll({ load: () => api.get("scalable-cluster/health"), show, onError: () => display("", "Health unknown") });
}
