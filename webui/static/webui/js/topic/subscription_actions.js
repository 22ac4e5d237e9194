/** Dialogs that create, move and delete a subscription. */

import { changeDialog, changeList, previewChanges } from "../admin/changes.js";
import { questionRoles } from "../admin/role_questions.js";
import { openSetExclusive } from "../diagnosis/lag.js";
import {
  actionDialog,
  api,
  banner,
  button,
  can,
  config,
  facts,
  format,
  h,
  menu,
  mergeItems,
  pageUrl,
  params,
  parseList,
  pill,
  supports,
  toast,
  verbatim,
} from "../kit/index.js";
import { explainNoNext, readNext } from "../messages/requests.js";
import { messageSummary } from "../messages/summary.js";
import { messageId } from "../messages/values.js";
import { peerWarning } from "../replication/shared_progress.js";
import { applicationUrl, isInternal, isRecord, isReserved } from "../stats/subscriptions.js";
import { clearRequest } from "../subscriptions/clear.js";
import { pauseButton } from "../subscriptions/pause.js";
import { positionOfChoice } from "../subscriptions/position_of.js";
import { rateLimitButton } from "../subscriptions/rate_limit.js";
import { refusal } from "../subscriptions/refusals.js";
import { RESET_STARTS, resetFields, resetTime, timeField } from "../subscriptions/reset.js";
import { describeLastMove, undoRequest } from "../subscriptions/undo.js";
import { topic } from "./store.js";

const MAX_PREVIEWED_SEGMENTS = 8;
const isStoredHere = () => !config.attached;
const command = (verb, name, ...options) => [
  "subscriptions",
  verb,
  topic.name,
  "--subscription",
  name,
  ...options,
];
const isoTime = (timeMs) => new Date(timeMs).toISOString();

const rolesField = {
  name: "roles",
  label: "Roles",
  placeholder: "billing-app, user:ada",
  parse: (text) => parseList(text),
  question: questionRoles,
};

/** @param {Record<string, any>} values @returns {Api.Request} */
function createRequest({ name, type, exclusive, replicated, start, timestamp, positionOf, roles, preview }) {
  return {
    method: "PUT",
    path: topic.subscriptionPath(name),
    query: {
      type,
      exclusive,
      replicated,
      timestamp,
      positionOf,
      initialPosition: timestamp || positionOf ? null : start,
      role: roles,
      createOnly: true,
      preview,
    },
  };
}

/** @param {string} name @param {Api.NewSubscriptionPreview} preview */
function describeCopy(name, { type, roles, warnings }) {
  const users = roles.length > 0 ? verbatim(roles.join(", ")) : "administrators only";
  return [
    h("p", {}, verbatim(name), ` will be a ${type.toLowerCase()} subscription for `, users, "."),
    warnings.map((text) => banner({ tone: "warning", title: text })),
  ];
}

/** @param {string[]} names The existing ones. The preview would treat a duplicate as a change. */
export function openCreateSubscription(names) {
  const copy = positionOfChoice(names);
  function parseNewName(name) {
    if (names.includes(name)) throw new Error("A subscription with this name already exists.");
    return name;
  }

  // Its backlog can exceed a quota at once. A list of changes can only start it at the earliest message.
  const harmful = new WeakSet();
  async function preview(values) {
    const { name, start } = values;
    if (start === "latest") return null;

    /** @type {?Api.NewSubscriptionPreview} */
    const copied = values.positionOf ? await api.send(createRequest({ ...values, preview: true })) : null;
    const { type, roles } = copied ?? values;
    const notes = copied && describeCopy(name, copied);

    const change = { target: topic.name, subscription: name, setting: "subscription", new: { type, roles } };
    const report = await previewChanges([change]);
    if (!report.harmful) return notes;

    harmful.add(values);
    return [
      notes,
      changeList(report.changes),
      start !== "earliest" && h("p", {}, "This assumes the worst case, a start at the oldest message."),
    ];
  }

  actionDialog({
    title: "Create subscription",
    permission: topic.subscriptionPermission,
    preview,
    submitsEarly: true,
    confirmText: (values) => (harmful.has(values) ? values.name : null),
    fields: [
      {
        name: "name",
        label: "Name",
        required: true,
        placeholder: "billing",
        parse: parseNewName,
        errorCodes: ["invalid_name", "already_exists"],
      },
      {
        name: "start",
        label: "Start from",
        type: "select",
        options: {
          earliest: "The oldest retained message",
          latest: "The next new message",
          time: "A date and time",
          ...copy.starts,
        },
      },
      timeField,
      ...copy.fields,
      {
        name: "isAlike",
        label: "Same type and roles",
        type: "checkbox",
        value: true,
        when: ({ start }) => start === "subscription",
      },
      {
        name: "type",
        label: "Type",
        when: ({ isAlike }) => !isAlike,
        type: "select",
        options: {
          STREAM: "Stream: in key order",
          QUEUE: "Queue: unordered, with redelivery",
          ...(isStoredHere() && { CHECKPOINT: "Checkpoint: the application stores its position" }),
        },
      },
      {
        name: "exclusive",
        label: "Exclusive",
        type: "checkbox",
        help: "Give each segment to one consumer, while the others stand by. Otherwise, consumers share segments by key.",
        when: ({ type }) => isStoredHere() && type === "STREAM",
      },
      {
        name: "replicated",
        label: "Replicated",
        type: "checkbox",
        help: "Share its progress with the topic's peers.",
        when: ({ type }) => isStoredHere() && type !== "CHECKPOINT",
      },
      {
        ...rolesField,
        when: ({ isAlike }) => isStoredHere() && !isAlike,
        help: can("admin")
          ? "Only these roles and administrators can use it. Name the role of the application that will consume it."
          : "The roles that can use it, besides you and the administrators.",
      },
    ],
    request: createRequest,
    cli: ({ name, type, exclusive, replicated, start, timestamp, positionOf, roles }) =>
      command(
        "create",
        name,
        ...(type ? ["--type", type] : []),
        ...(positionOf ? ["--position-of", positionOf] : ["--from", timestamp ? isoTime(timestamp) : start]),
        ...(exclusive ? ["--exclusive"] : []),
        ...(replicated ? ["--replicated"] : []),
        ...(roles ?? []).flatMap((role) => ["--role", role]),
      ),
    successMessage: "Created the subscription.",
    onSuccess: (_, { name }) => params.set({ subscription: name, consumer: null }),
  });
}

/** @param {Api.SubscriptionSummary} subscription @param {Api.SubscriptionReplication} replication */
export function subscriptionButtons(subscription, replication) {
  const { name, type, exclusive } = subscription;
  if (isReserved(name)) return button("Manage replication", { icon: "globe", href: pageUrl("replication") });
  const report = (error) => toast(error.message, "danger");

  return [
    // These load later. Their own element keeps `render` from reusing the other buttons for them.
    h(
      "span",
      { class: "row" },
      replication?.replicated && pill("Replicated", "accent"),
      replication?.standby && pill(`Standby of ${replication.activePeer}`, "accent"),
      replication?.conflict && pill("Replication conflict", "danger"),
    ),
    !isRecord(name) &&
      button("Next message", {
        icon: "mail",
        needs: "readMessages",
        href: topic.url("messages", { nextOf: name }),
        disabledReason: can("read")
          ? type === "CHECKPOINT" && "The application sets the position of a checkpoint group."
          : `Requires the read permission on ${topic.name}.`,
      }),
    pauseButton(subscription),
    !subscription.rateLimit && !isInternal(name) && rateLimitButton(subscription, "Limit rate…"),
    // Moving a record would redrive dead letters twice, or never.
    !isRecord(name) &&
      button("Reset…", {
        disabledReason: refusal(subscription, "seek"),
        needs: "seek",
        icon: "rotate-ccw",
        onclick: () => openReset(name).catch(report),
      }),
    menu("More", [
      !isRecord(name) &&
        button("Skip…", {
          disabledReason: refusal(subscription, "skip"),
          needs: "skip",
          icon: "skip-forward",
          onclick: () => openSkip(name),
        }),
      !isRecord(name) &&
        button("Clear backlog…", {
          disabledReason: refusal(subscription, "clearBacklog"),
          needs: "clearBacklog",
          icon: "eraser",
          onclick: () => openClear(name),
        }),
      isStoredHere() &&
        type === "STREAM" &&
        button(exclusive ? "Share segments…" : "Make exclusive…", {
          disabledReason: refusal(subscription, "configure"),
          icon: "columns-3",
          onclick: () => openSetExclusive(topic.name, name, !exclusive),
        }),
      isStoredHere() &&
        button("Roles…", {
          disabledReason: refusal(subscription, "configure"),
          icon: "key-round",
          onclick: () => openRoles(name).catch(report),
        }),
      isStoredHere() &&
        type !== "CHECKPOINT" &&
        button("Replication…", { icon: "globe", onclick: () => openReplication(name).catch(report) }),
      !isInternal(name) && button("View the application", { icon: "boxes", href: applicationUrl(name) }),
      button("Delete…", {
        needs: "deleteSubscription",
        disabledReason: refusal(subscription, "delete"),
        icon: "trash-2",
        variant: "danger",
        onclick: () => openDelete(name),
      }),
    ]),
  ];
}

/**
 * Show who may use a subscription.
 * @param {Pick<Api.Subscription, "name"|"roles">} subscription
 */
export function subscriptionRoles({ name, roles }) {
  if (isReserved(name)) return null;
  const describe = (role) =>
    pill(role === "*" ? "Every consumer" : verbatim(role), role === "*" ? "warning" : "accent");
  return [
    h("span", { class: "muted" }, roles.length > 0 ? "Belongs to" : "Only administrators can use it"),
    roles.map(describe),
  ];
}

async function openRoles(name) {
  const { roles: current } = await api.get(topic.subscriptionPath(name));

  async function changes({ roles }) {
    const { roles: old } = await api.get(topic.subscriptionPath(name));
    const change = { target: topic.name, subscription: name, setting: "roles" };
    return [{ ...change, old: old.length > 0 ? old : null, new: mergeItems(current, roles, old) }];
  }

  changeDialog({
    title: `Roles of ${name}`,
    submitLabel: "Save",
    permission: "consume",
    description:
      "Only these roles and the topic's administrators can consume, move or delete the subscription. The server disconnects all others.",
    fields: [
      {
        ...rolesField,
        required: true,
        value: current.join(", "),
        errorCodes: ["invalid_name"],
        // The preview asks a superuser, because the server may tell only them which users exist.
        question: async (roles) =>
          can("superuser") ? null : questionRoles(roles.filter((role) => !current.includes(role))),
        help: "They also need the consume permission. * stands for every role that has it.",
      },
    ],
    changes,
    seen: current,
    submitsEarly: true,
    cli: ({ roles }) => command("set-roles", name, ...roles),
    successMessage: `Saved ${name}.`,
  });
}

/** @param {Api.SubscriptionPeer} peer */
function describePeer({ hasConsumers, reportedAtMs }) {
  if (hasConsumers === null) return "Consumers unknown";
  return `${hasConsumers ? "Has consumers" : "No consumers"}, reported ${format.relative(reportedAtMs)}`;
}

/** @param {string} name */
async function openReplication(name) {
  const replication = await api.get(topic.subscriptionPath(name, "replication"));
  const { replicated, createdByPeer, exchangedAtMs, conflict, truncated, peers = [] } = replication;

  changeDialog({
    title: `Replication of ${name}`,
    submitLabel: "Save",
    permission: "consume",
    description: facts({
      "Created by": createdByPeer ? "A peer" : "This installation",
      "Last exchange": exchangedAtMs ? format.relative(exchangedAtMs) : "Never",
      ...Object.fromEntries(peers.map((peer) => [`Peer ${peer.name}`, describePeer(peer)])),
      ...(conflict && { Conflict: conflict }),
      ...(truncated && { Progress: "Too many gaps. A failover would repeat acknowledged messages." }),
    }),
    fields: [
      {
        name: "enabled",
        label: "Replicated",
        type: "checkbox",
        value: replicated,
        help: "Share its progress with the topic's peers, so that consumers can move between the installations. What it has acknowledged or skipped then counts as acknowledged there.",
      },
    ],
    isUnchanged: ({ enabled }) => enabled === replicated,
    changes: ({ enabled }) => [
      { target: topic.name, subscription: name, setting: "replicated", new: enabled },
    ],
    cli: ({ enabled }) => [
      "subscriptions",
      "replication",
      enabled ? "enable" : "disable",
      topic.name,
      "--subscription",
      name,
    ],
    successMessage: `Saved ${name}.`,
  });
}

async function openReset(name) {
  const { subscriptions } = await api.get(topic.path("subscriptions"));
  const copy = positionOfChoice(subscriptions.map((row) => row.name).filter((other) => other !== name));

  openMove(name, "seek", {
    title: "Reset subscription",
    description: `Subscription ${name} will receive the retained messages from this point on. Earlier messages count as acknowledged.`,
    fields: [...resetFields({ ...RESET_STARTS, ...copy.starts }), ...copy.fields],
    query: ({ positionOf, ...values }) => (positionOf ? { positionOf } : { timestamp: resetTime(values) }),
    cli: ({ positionOf, ...values }) =>
      positionOf
        ? command("seek", name, "--position-of", positionOf)
        : command("seek", name, "--time", isoTime(resetTime(values))),
    successMessage: `Reset ${name}.`,
  });
}

/** The next messages are read only once. So the request names the message that was shown, whatever happens meanwhile. */
async function openSkip(name) {
  const { messages, note } = await readNext(topic.name, name).then(
    (next) => ({ ...next, note: next.messages.length === 0 && explainNoNext(next) }),
    (error) => ({ messages: [], note: `Could not read its next message. ${error.message}` }),
  );
  const choices = messages.map((message) => [
    messageId(message),
    `The next message of segment ${message.segmentId}`,
  ]);

  openMove(name, "skip", {
    title: "Skip messages",
    description: [
      h("p", {}, `Subscription ${name} will not receive the skipped messages.`),
      note && h("p", {}, note),
    ],
    danger: true,
    fields: [
      {
        name: "message",
        label: "Skip",
        type: "select",
        options: Object.fromEntries([...choices, ["", "A number of messages"]]),
        parse: (id) => messages.find((message) => messageId(message) === id),
      },
      {
        name: "count",
        label: "Number of messages",
        type: "number",
        required: true,
        min: 1,
        max: Number.MAX_SAFE_INTEGER,
        value: 1,
        help: "Whichever are next when you confirm, starting with the oldest segments.",
        when: ({ message }) => !message,
      },
    ],
    subject: ({ message }) => message && messageSummary(topic.name, message),
    query: ({ message, count }) =>
      message ? { segmentId: message.segmentId, offset: message.offset } : { count },
    cli: ({ message, count }) =>
      command("skip", name, ...(message ? ["--message", messageId(message)] : ["--count", count])),
    successMessage: "Skipped the messages.",
  });
}

function openClear(name) {
  openMove(name, "skip-all", {
    title: "Clear backlog",
    description: `Subscription ${name} will skip all its unacknowledged messages, ${isStoredHere() ? "but none" : "also those"} that arrive after this preview. Subscriptions with other names keep theirs.${supports("undo") ? " You can undo this until retention or a quota deletes the messages." : ""}`,
    danger: true,
    cli: () => command("clear-backlog", name),
    successMessage: `Cleared the backlog of ${name}.`,
  });
}

/**
 * @param {string} name @param {"seek"|"skip"|"skip-all"} endpoint
 * @param {Partial<import("../kit/forms.js").Action> & {title: string, query?: Function, subject?: Function}} action
 *   `subject` shows what the move applies to.
 */
function openMove(name, endpoint, { query, subject, ...action }) {
  /** @returns {Api.Request} */
  const request = (values, preview) => ({
    method: "POST",
    path: topic.subscriptionPath(name, endpoint),
    query: { ...query?.(values), preview },
  });
  const previews = new WeakMap();
  /** @type {?Api.SeekPreview} */
  let shown = null;
  actionDialog({
    ...action,
    confirmText(values) {
      shown = previews.get(values);
      const dropsMessages = endpoint === "seek" && !shown.estimated && shown.segments.some(isShrinking);
      return shown.harmful || dropsMessages ? name : null;
    },
    permission: topic.subscriptionPermission,
    request: (values) =>
      endpoint === "skip-all" ? clearRequest({ topic: topic.name, name }, shown) : request(values),
    async preview(values) {
      /** @type {Api.SeekPreview} */
      const move = await api.send(request(values, true));
      previews.set(values, move);
      // A replay applies only to this installation.
      const isForward = move.segments.some((segment) => segment.toPosition > segment.fromPosition);
      const reachesPeers = isStoredHere() && (endpoint !== "seek" || isForward);
      return [
        await subject?.(values),
        reachesPeers && (await peerWarning(topic.name, name)),
        showWarnings(move),
        describeMove(move),
      ];
    },
  });
}

const isShrinking = ({ backlogBefore, backlogAfter }) => backlogAfter < backlogBefore;

/**
 * Name a subscription's last move, with a button that undoes it.
 * @param {string} name @param {Api.SubscriptionDetails} details
 */
export function lastMove(name, details) {
  const move = details.lastMove;
  if (!move) return null;
  return h(
    "span",
    { class: "row" },
    h("span", { class: "muted" }, `· ${describeLastMove(move)}`),
    button("Undo…", {
      disabledReason: refusal(details, "undo"),
      icon: "history",
      onclick: () => openUndo(name),
    }),
  );
}

function openUndo(name) {
  const subscription = { topic: topic.name, name };
  /** @type {?Api.UndoPreview} */
  let shown = null;
  actionDialog({
    title: "Undo the last move",
    submitLabel: "Undo",
    permission: "consume",
    description: `In each segment, subscription ${name} returns to the oldest message that was unacknowledged before that move. What it has finished since then comes back too.`,
    async preview() {
      shown = await api.send(undoRequest(subscription, { preview: true }));
      return [
        h("p", {}, `This takes back: ${describeLastMove(shown.move)}.`),
        showWarnings(shown),
        describeMove(shown),
      ];
    },
    confirmText: () => (shown.harmful ? name : null),
    request: () => undoRequest(subscription, { movedAtMs: shown?.move.movedAtMs }),
    cli: () => command("undo", name),
    successMessage: `Undid the last move of ${name}.`,
  });
}

/** @param {Api.SeekPreview} preview */
const showWarnings = ({ warnings = [] }) => warnings.map((title) => banner({ tone: "warning", title }));

/** @param {Api.SeekPreview} preview */
function describeMove({ backlogBefore, backlogAfter, segments, estimated, backlogAfterKnown }) {
  if (estimated) {
    const after = backlogAfterKnown
      ? `It becomes ${format.number(backlogAfter)}.`
      : "Pulsar cannot tell what it will be.";
    return h("b", {}, `The backlog is about ${format.count(backlogBefore, "entry", "entries")}. ${after}`);
  }

  const changed = segments.filter((each) => each.backlogBefore !== each.backlogAfter);
  if (changed.length === 0)
    return h("b", {}, `The backlog stays at ${format.count(backlogBefore, "message")}.`);
  const rows = changed
    .slice(0, MAX_PREVIEWED_SEGMENTS)
    .map((each) => [
      `Segment ${each.segmentId}`,
      `${format.number(each.backlogBefore)} → ${format.number(each.backlogAfter)}`,
    ]);
  return [
    h(
      "b",
      {},
      `The backlog goes from ${format.number(backlogBefore)} to ${format.count(backlogAfter, "message")}.`,
    ),
    facts(Object.fromEntries(rows)),
    changed.length > rows.length &&
      h("p", {}, `And ${format.count(changed.length - rows.length, "more segment")}.`),
  ];
}

function openDelete(name) {
  actionDialog({
    title: "Delete subscription",
    permission: topic.subscriptionPermission,
    description:
      "The subscription loses its position, and retention may then delete its backlog. You cannot undo this.",
    confirmText: name,
    fields: [
      {
        name: "force",
        label: "Disconnect its consumers",
        type: "checkbox",
        when: () => isStoredHere(),
        errorCodes: ["subscription_in_use"],
        help: "Forces the deletion. Without this, the server does not delete a subscription that is in use.",
      },
    ],
    request: (query) => ({ method: "DELETE", path: topic.subscriptionPath(name), query }),
    cli: ({ force }) => command("delete", name, ...(force ? ["--force"] : [])),
    successMessage: `Deleted ${name}.`,
    onSuccess: () => params.set({ subscription: null, consumer: null }),
  });
}
