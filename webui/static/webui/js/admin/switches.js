/** The switches of a namespace. */

import { actionDialog, api, button, byId, h, pill, poll, render } from "../kit/index.js";
import { scopePath } from "./scopes.js";

const STATES = { on: "On", off: "Off", default: "Use the server's default" };
const SWITCHES = /** @type {const} */ ([
  {
    label: "Automatic topic creation",
    resource: "autoTopicCreation",
    command: "auto-creation",
    help: "Creates a missing topic when a client looks it up.",
    /** @param {Api.Response<"namespaces/{}/autoTopicCreation">} response */
    read: (response) => response?.allowAutoTopicCreation,
    body: (enabled) => ({ allowAutoTopicCreation: enabled }),
  },
  {
    label: "Deduplication of Pulsar producers",
    resource: "deduplication",
    command: "deduplication",
    help: "Drops a batch whose sequence id is not above the producer's last. The SDK's producers always do.",
    read: (response) => response,
    body: (enabled) => enabled,
  },
]);

export function showSwitches(namespace) {
  const element = byId("switches");
  poll({
    element,
    intervalMs: 15_000,
    load: () => Promise.all(SWITCHES.map(({ resource }) => api.get(scopePath(namespace, resource)))),
    show: (responses) =>
      render(
        element,
        SWITCHES.map((each, index) =>
          switchRow(namespace, each, each.read(/** @type {any} */ (responses[index]))),
        ),
      ),
  });
}

/** @param {string} namespace @param {typeof SWITCHES[number]} setting @param {any} enabled */
function switchRow(namespace, { label, resource, command, help, body }, enabled) {
  const current = { true: "on", false: "off" }[enabled] ?? "default";
  const path = scopePath(namespace, resource);
  const edit = () =>
    actionDialog({
      title: label,
      submitLabel: "Save",
      description: help,
      fields: [{ name: "state", label: "Setting", type: "select", options: STATES, value: current }],
      isUnchanged: ({ state }) => state === current,
      request: ({ state }) =>
        state === "default"
          ? { method: "DELETE", path }
          : { method: "POST", path, body: body(state === "on") },
      cli: ({ state }) => ["namespaces", command, namespace, state],
      successMessage: "Saved the setting.",
    });
  return h(
    "div",
    { class: "setting", key: resource },
    h("div", { class: "grow" }, h("h3", {}, label), h("p", { class: "muted small" }, help)),
    current === "default" ? pill("Default") : [h("b", {}, STATES[current]), pill("Set here", "accent")],
    button("Edit", { "aria-label": `Edit ${label}`, permission: "admin", onclick: edit }),
  );
}
