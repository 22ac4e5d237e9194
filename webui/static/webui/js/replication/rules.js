/** Dialogs that enable, pause, resume and remove the replication of a namespace or topic. */

import { reviewDialog } from "../admin/change_list.js";
import { parseScope, scopeLevel, scopePath } from "../admin/scopes.js";
import { SIZE } from "../admin/units.js";
import { actionDialog, api, config, format, h } from "../kit/index.js";

/** The quota of a rule that never skips messages. */
export const NO_QUOTA = Number.MAX_SAFE_INTEGER;
export const formatQuota = (bytes) => (bytes === NO_QUOTA ? "unlimited" : SIZE.format(bytes));
const parseQuota = (text) => (text.trim() === "unlimited" ? NO_QUOTA : Math.ceil(SIZE.parse(text)));

/** @type {Api.ScopedPathBuilder<`${"namespaces"|"scalable"}/{}/replication/peers/{}`>} */
const rulePath = (/** @type {any} */ { scope, peer }, /** @type {any[]} */ ...parts) =>
  scopePath(scope, "replication", "peers", peer, ...parts);
const command = (verb, { scope, peer }, ...options) => [
  "replication",
  verb,
  scope,
  peer,
  ...options.filter(Boolean),
];

function parseTarget(text) {
  const scope = parseScope(text);
  if (scopeLevel(scope) === "tenant") throw new Error("Expected tenant/namespace or tenant/namespace/topic.");
  return scope;
}

/** @param {Api.Request} request @returns {Promise<Api.ReplicationPreview>} */
const previewRules = (request) => api.send({ ...request, query: { ...request.query, preview: true } });

/** @param {Api.ReplicationPreview} preview */
const describePeerChanges = ({ changes }) =>
  changes.filter((change) => change.onPeer).map((change) => change.description);

/** @param {Api.ReplicationRule} [rule] */
export function openEnable(peerNames, rule) {
  const shownBytes = rule?.backlogQuotaBytes ?? NO_QUOTA;
  /** @returns {Api.Request} */
  const request = ({ scope, peer, ...body }) => ({
    method: "PUT",
    path: rulePath({ scope, peer }),
    query: { createOnly: rule ? null : true },
    body,
    timeoutMs: 60_000,
  });

  const describe = ({ scope, peer, backlogQuotaBytes }) => ({
    change: { target: scope },
    label: `Backlog quota for ${peer}`,
    oldText: rule ? formatQuota(shownBytes) : "no rule",
    newText: formatQuota(backlogQuotaBytes),
    effects:
      rule && backlogQuotaBytes < shownBytes
        ? [{ harmful: true, description: "skips the oldest messages of any larger backlog (not counted)" }]
        : [],
  });

  async function review(values) {
    // For a new rule, the preview also finds one that exists already.
    const onPeer = values.bothWays || !rule ? describePeerChanges(await previewRules(request(values))) : [];
    const outcome = describe(values);
    outcome.effects.push(...onPeer.map((description) => ({ harmful: false, description })));
    return outcome;
  }

  reviewDialog({
    title: rule ? "Edit rule" : "Enable replication",
    submitLabel: "Save",
    description:
      "The peer receives all retained and future messages. It needs a namespace of the same name, and creates missing topics.",
    fields: [
      {
        name: "scope",
        label: "Namespace or topic",
        required: true,
        value: rule?.scope ?? config.namespace,
        readonly: Boolean(rule),
        placeholder: "public/default",
        parse: parseTarget,
        errorCodes: ["namespace_not_found", "topic_not_found", "forbidden", "already_exists"],
        help: "A namespace includes the topics that are created later.",
      },
      {
        name: "peer",
        label: "Peer",
        type: "select",
        options: Object.fromEntries(peerNames.map((name) => [name, name])),
      },
      {
        name: "bothWays",
        label: "Both ways",
        type: "checkbox",
        help: "Also add the opposite rule, unless the peer has its own. The peer must have registered this installation.",
      },
      {
        name: "backlogQuotaBytes",
        label: "Backlog quota per topic",
        required: true,
        value: formatQuota(shownBytes),
        parse: parseQuota,
        formatLimit: formatQuota,
        help: "Write unlimited, or a size such as 50 GiB. Above it, the oldest messages are not replicated and the topic reports a gap.",
      },
    ],
    review,
    request,
    seen: rule,
    cli: (values) =>
      command(
        "enable",
        values,
        "--backlog-quota",
        formatQuota(values.backlogQuotaBytes),
        values.bothWays && "--both-ways",
      ),
    successMessage: "Saved the rule.",
  });
}

export function openPause(target) {
  actionDialog({
    title: "Pause replication",
    description: `Messages of ${target.scope} wait for ${target.peer}.`,
    request: () => ({ method: "POST", path: rulePath(target, "pause") }),
    seen: target,
    cli: () => command("pause", target),
    successMessage: "Paused replication.",
  });
}

export function openResume(target) {
  actionDialog({
    title: "Resume replication",
    description: `${target.peer} receives the backlog of ${target.scope}.`,
    fields: [
      {
        name: "skipRejected",
        label: "Skip rejected messages",
        type: "checkbox",
        when: () => target.state === "stopped",
        help: "The peer will never receive them, and the topic reports a gap.",
      },
    ],
    request: (query) => ({ method: "POST", path: rulePath(target, "resume"), query }),
    seen: target,
    cli: ({ skipRejected }) => command("resume", target, skipRejected && "--skip-rejected"),
    successMessage: "Resumed replication.",
  });
}

export function openAcknowledgeGaps(target) {
  actionDialog({
    title: "Acknowledge gaps",
    description:
      "This clears the warning and does not send the missing messages. The audit log keeps their number.",
    request: () => ({ method: "DELETE", path: rulePath(target, "gaps") }),
    cli: () => command("acknowledge-gaps", target),
    successMessage: "Acknowledged the gaps.",
  });
}

/** @param {Api.ReplicationRule} rule */
export function openRemove(rule) {
  /** @type {?string} */
  let peerSnapshot = null;
  /** @returns {Api.Request} */
  const request = (values) => ({
    method: "DELETE",
    path: rulePath(rule),
    query: { ...values, peerSnapshot },
    timeoutMs: 60_000,
  });

  async function preview(values) {
    if (!values.bothWays) return null;
    const previewed = await previewRules(request(values));
    peerSnapshot = previewed.peerSnapshot;
    return describePeerChanges(previewed).map((description) =>
      h("p", {}, `${format.capitalize(description)}.`),
    );
  }

  actionDialog({
    title: "Remove rule",
    description: `${rule.peer} keeps its messages, but will receive no more from ${rule.scope} unless another rule covers them.`,
    danger: true,
    fields: [
      { name: "bothWays", label: "Also remove the opposite rule on the peer", type: "checkbox" },
      { name: "force", label: "Remove it although the peer still lacks messages", type: "checkbox" },
    ],
    request,
    preview,
    seen: rule,
    cli: ({ bothWays, force }) => command("remove", rule, bothWays && "--both-ways", force && "--force"),
    successMessage: "Removed the rule.",
  });
}
