/** The cluster health indicator in the sidebar. */

import { api, format, h, pageUrl, poll, render } from "../kit/index.js";

const MAX_NAMES = 2;
const TIMEOUT_MS = 6000;

/**
 * Return the cluster's health.
 * The API needs the database, so the readiness probe identifies a database outage.
 */
export async function loadHealth() {
  try {
    return await api.send({ path: "scalable-cluster/health", timeoutMs: TIMEOUT_MS });
  } catch (error) {
    if (!error.isTransient || !(await isDatabaseDown())) throw error;
    const detail =
      "This node cannot write to the database, so it cannot serve clients or check other components. Check the server at DATABASE_URL.";
    return {
      status: "degraded",
      components: [{ kind: "postgres", name: "PostgreSQL", status: "down", detail }],
    };
  }
}

async function isDatabaseDown() {
  try {
    const response = await fetch(pageUrl("readyz"), { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return /^database: (?!ok$)/m.test(await response.text());
  } catch {
    return false;
  }
}

export function watchHealth(element) {
  function display(tone, title, ...lines) {
    render(
      element,
      h("span", { class: `dot ${tone}` }),
      h("b", {}, title),
      lines.map((line) => h("p", { class: "small" }, line)),
    );
  }

  function show({ status, components, autoscalerLastRunMs }) {
    const autoscaler = autoscalerLastRunMs
      ? `Autoscaler ran ${format.relative(autoscalerLastRunMs)}`
      : autoscalerLastRunMs === null && "Autoscaler has not run";
    const isHealthy = (component) => component.status === "healthy";
    if (status === "healthy") {
      const count = (kind) =>
        format.count(
          components.filter((component) => component.kind === kind && isHealthy(component)).length,
          kind,
        );
      display(
        "success",
        "All services healthy",
        components.length > 0 && `${count("node")} · ${count("worker")}`,
        autoscaler,
      );
    } else {
      const problems = components
        .filter((component) => !isHealthy(component))
        .map((component) => `${component.name}: ${component.status}`);
      const more = problems.length > MAX_NAMES && `and ${problems.length - MAX_NAMES} more`;
      display("warning", "Cluster degraded", ...problems.slice(0, MAX_NAMES), more, autoscaler);
    }
  }

  poll({ load: loadHealth, show, onError: () => display("", "Health unknown") });
}
