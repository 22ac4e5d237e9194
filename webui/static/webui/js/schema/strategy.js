/** A topic's schema compatibility strategy. */

import { changeDialog } from "../admin/changes.js";
import { api, can, config } from "../kit/index.js";
import { topic } from "../topic/store.js";

const RESOURCE = "schemaCompatibilityStrategy";
const INHERIT = "UNDEFINED";

export const STRATEGIES = {
  BACKWARD: "A new version can read the latest one",
  BACKWARD_TRANSITIVE: "A new version can read all others",
  FORWARD: "The latest version can read a new one",
  FORWARD_TRANSITIVE: "All versions can read a new one",
  FULL: "A new version and the latest can read each other",
  FULL_TRANSITIVE: "A new version and all others can read each other",
  ALWAYS_COMPATIBLE: "Any new version is accepted",
  ALWAYS_INCOMPATIBLE: "No new version is accepted",
};

/** Return the `applied` strategy, the topic's `own`, and a sentence about its `source`. */
export async function loadStrategy() {
  const namespace = config.pageNamespace;
  const [own, applied, ofNamespace] = await Promise.all([
    api.get(topic.path(RESOURCE)),
    api.get(topic.path(RESOURCE), { applied: true }),
    can("lookup", namespace) ? api.get(api.path("namespaces", namespace, RESOURCE)) : null,
  ]);
  return { own, applied, source: describeSource(own, ofNamespace) };
}

function describeSource(own, ofNamespace) {
  if (own !== INHERIT) return "Set on this topic";
  if (ofNamespace === null) return "Inherited";
  return ofNamespace === INHERIT ? "The server's default" : `Inherited from ${config.pageNamespace}`;
}

export function openStrategy({ own }) {
  const options = Object.entries(STRATEGIES).map(([name, rule]) => [name, `${name}: ${rule}`]);
  const toValue = (strategy) => (strategy === INHERIT ? null : strategy);
  changeDialog({
    title: "Change the compatibility strategy",
    submitLabel: "Save",
    permission: "admin",
    description: "It applies to new versions, and to the schemas of consumers that connect.",
    fields: [
      {
        name: "strategy",
        label: "Strategy",
        type: "select",
        value: own,
        options: { [INHERIT]: "Inherit from the namespace", ...Object.fromEntries(options) },
      },
    ],
    changes: ({ strategy }) => [
      { target: topic.name, setting: "schemaStrategy", old: toValue(own), new: toValue(strategy) },
    ],
    cli: ({ strategy }) =>
      strategy === INHERIT
        ? ["settings", "remove", topic.name, "schemaStrategy"]
        : ["settings", "set", topic.name, "schemaStrategy", strategy],
    isUnchanged: ({ strategy }) => strategy === own,
    successMessage: "Saved the strategy.",
  });
}
