/** The dialog that starts a Spark job. */

import { actionDialog, button, config, params } from "../kit/index.js";
import { requireJson } from "../messages/json_text.js";

export const JOB_NAMES = {
  daily_report: "Daily report",
  policy_replay: "Policy replay",
  compact: "History compaction",
};
export const CUSTOM_POLICY = "your-policy";

const forKinds =
  (...kinds) =>
  ({ kind }) =>
    kinds.includes(kind);
const readsHistory = forKinds("daily_report", "policy_replay");
const isReplay = forKinds("policy_replay");

const FIELDS = [
  {
    name: "kind",
    label: "Job",
    type: "select",
    options: JOB_NAMES,
    errorCodes: ["job_busy", "no_load_history"],
    help: "A report finds hot spots and unused capacity. A replay compares autoscaling policies on recorded load. Compaction merges history files.",
  },
  {
    name: "day",
    label: "Day",
    type: "date",
    value: new Date().toISOString().slice(0, 10),
    help: "In UTC.",
    when: readsHistory,
  },
  {
    name: "lastDay",
    label: "Last day",
    type: "date",
    help: "Leave empty to replay one day.",
    when: isReplay,
  },
  {
    name: "before",
    label: "Compact days before",
    type: "date",
    help: "In UTC. Defaults to today.",
    when: forKinds("compact"),
  },
  {
    name: "namespace",
    label: "Namespace",
    get value() {
      return config.namespace;
    },
    placeholder: "All namespaces",
    errorCodes: ["invalid_name", "namespace_not_found"],
    when: isReplay,
  },
  {
    name: "capacity",
    label: "Segment capacity",
    type: "number",
    min: 0,
    step: "any",
    help: "Optional. The messages per second that one segment can carry. It decides what counts as overloaded, but not when a policy splits: set that in your policy.",
    when: isReplay,
  },
  {
    name: "policies",
    label: "Your policy",
    type: "textarea",
    placeholder: '{"profile": "recommended", "maxSegments": 16}',
    when: isReplay,
    help: `Optional JSON to compare with the built-in profiles. For the CLI, save it as ${CUSTOM_POLICY}.json.`,
    parse: (text) => text.trim() && { [CUSTOM_POLICY]: JSON.parse(requireJson(text)) },
    errorCodes: ["malformed_policy", "policy_invalid", "unknown_field"],
  },
];

const provided = (values) => Object.entries(values).filter(([, value]) => value !== "" && value !== null);

function cli({ kind, policies, ...options }) {
  const flags = provided(options).flatMap(([name, value]) => [
    `--${name.replace(/[A-Z]/g, "-$&").toLowerCase()}`,
    value,
  ]);
  return [
    "jobs",
    kind.replace("_", "-"),
    ...flags,
    ...(policies ? ["--policy", `${CUSTOM_POLICY}.json`] : []),
  ];
}

export function startJobButton() {
  const onclick = () =>
    actionDialog({
      title: "Start job",
      fields: FIELDS,
      request: (values) => ({ method: "POST", path: "jobs", body: Object.fromEntries(provided(values)) }),
      cli,
      successMessage: "Job queued.",
      onSuccess: () => params.set({ view: "jobs", "jobs-offset": null }),
    });
  return button("Start Spark job…", { icon: "play", variant: "primary", permission: "superuser", onclick });
}
