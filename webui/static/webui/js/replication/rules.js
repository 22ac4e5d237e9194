/** Dialogs that enable, pause, resume and remove the replication of a namespace or topic. */

import { conflictError, reviewDialog } from "../admin/change_list.js";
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

async function findRule({ scope, peer }) {
  for (let offset = 0; offset !== null; ) {
    const { rules, nextOffset } = await api.get("scalable-replication", {
      [scopeLevel(scope)]: scope,
      offset,
    });
    const found = rules.find((rule) => rule.scope === scope && rule.peer === peer);
    if (found || rules.length === 0) return found;
    offset = nextOffset;
  }
}

/** Return what a request would do on the peer. @param {Api.Request} request @returns {Promise<string[]>} */
async function previewOnPeer(request) {
  /** @type {Api.ReplicationPreview} */
  const { changes } = await api.send({ ...request, query: { ...request.query, preview: true } });
  return changes.filter((change) => change.onPeer).map((change) => change.description);
}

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

  async function send(values) {
    if (!rule) return api.send(request(values));

    const latest = await findRule(values);
    if (!latest)
      throw new api.ApiError(409, {
        reason: "Someone else has removed this rule.",
        hint: "Enable replication again if you need it.",
      });
    const isEdited = values.backlogQuotaBytes !== shownBytes;
    if (isEdited && ![shownBytes, values.backlogQuotaBytes].includes(latest.backlogQuotaBytes))
      throw conflictError(formatQuota(latest.backlogQuotaBytes));

    const { backlogQuotaBytes } = isEdited ? values : latest;
    return api.send(request({ ...values, backlogQuotaBytes }));
  }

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
    const existing = !rule && (await findRule(values));
    if (existing)
      throw new api.ApiError(409, {
        code: "already_exists",
        reason: `It already replicates to ${values.peer}, with the backlog quota ${formatQuota(existing.backlogQuotaBytes)}.`,
        hint: "To change that, edit its rule.",
      });

    const outcome = describe(values);
    const onPeer = values.bothWays ? await previewOnPeer(request(values)) : [];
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
    send,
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
  /** @returns {Api.Request} */
  const request = (query) => ({ method: "DELETE", path: rulePath(rule), query, timeoutMs: 60_000 });

  async function preview(values) {
    if (!values.bothWays) return null;
    const onPeer = await previewOnPeer(request(values));
    return onPeer.map((description) => h("p", {}, `${format.capitalize(description)}.`));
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
    cli: ({ bothWays, force }) => command("remove", rule, bothWays && "--both-ways", force && "--force"),
    successMessage: "Removed the rule.",
  });
}
