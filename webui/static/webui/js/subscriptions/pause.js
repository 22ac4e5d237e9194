/** Pause and resume subscriptions: the dialogs for one, the actions for several, and the state of a pause. */

import { actionDialog, api, banner, button, config, format, h, toast } from "../kit/index.js";
import { describePause, isInternal } from "../stats/subscriptions.js";
import { showResumePreview, toneOf, warningBanners } from "./pause_warnings.js";
import { refusal } from "./refusals.js";

const MINUTE_MS = 60_000;
const PAUSE_EFFECT = "Consumers stay connected, and finish the messages that they have started.";
const ENDS = {
  resume: "When I resume it",
  15: "In 15 minutes",
  60: "In 1 hour",
  240: "In 4 hours",
  1440: "In 24 hours",
  time: "At a date and time",
};
/** A few words for a row of a list, and a sentence for all such rows. */
const WARNINGS = {
  messages_expire: ["messages expire", "A message TTL would delete unread messages"],
  messages_dropped: ["messages are dropped", "A quota would drop unread messages"],
  producers_rejected: ["producers are rejected", "A quota would reject producers"],
  not_retained: ["messages are not retained", "Retention could delete unread messages"],
  local: ["peers continue", "Consumers on peers would continue"],
  prefetched: ["prefetched messages continue", "Some consumers would process their prefetched messages"],
  longer_pause: ["its pause stays", "An existing pause lasts at least as long, and stays"],
};

/**
 * Report the outcome of a new pause. A longer one may have stayed, even one that began after the preview.
 * @param {(Api.Pause|Api.WritePause)[]} stored @param {?number} untilMs The end that was requested.
 * @param {string} successMessage
 */
export function reportPause(stored, untilMs, successMessage) {
  const kept = stored.find((pause) => pause.untilMs !== untilMs || pause.by !== config.identity.role);
  if (kept) toast(`An existing pause stays. ${describePause(kept)}`, "warning");
  else toast(successMessage);
}

/**
 * Return the fields of one dialog. `pauseEnd` reads their values.
 * @param {?number} [untilMs]
 * @returns {import("../kit/fields.js").Field[]}
 */
export function pauseFields(untilMs) {
  return [
    {
      name: "end",
      label: "End the pause",
      type: "select",
      options: ENDS,
      value: untilMs ? "time" : "resume",
    },
    {
      name: "untilMs",
      label: "Time",
      type: "datetime-local",
      step: 1,
      max: "9999-01-01T00:00",
      required: true,
      value: format.inputTime(untilMs ?? Date.now() + 60 * MINUTE_MS),
      help: `In the time zone ${format.timeZone()}.`,
      when: ({ end }) => end === "time",
      parse: (text) => format.parseInputTime(text),
    },
  ];
}

/** Return the CLI's options for the values of `pauseFields`. */
export function pauseOptions({ end, untilMs }) {
  if (end === "resume") return [];
  return end === "time" ? ["--until", new Date(untilMs).toISOString()] : ["--for", `${end}min`];
}

export function pauseEnd({ end, untilMs }) {
  if (end === "resume") return null;
  return end === "time" ? untilMs : Date.now() + Number(end) * MINUTE_MS;
}

/** @param {Api.SubscriptionSummary} subscription @returns {Api.Request} */
const pauseRequest = ({ topic, name }, values, options = {}) => ({
  method: "POST",
  path: api.subscriptionPath(topic, name, "pause"),
  query: { untilMs: pauseEnd(values), ...options },
});

/** @param {Api.SubscriptionSummary} subscription @returns {Api.Request} */
const resumeRequest = ({ topic, name }) => ({
  method: "POST",
  path: api.subscriptionPath(topic, name, "resume"),
});

/** @param {Api.SubscriptionSummary} subscription @returns {Promise<Api.ResumePreview>} */
const previewResume = (subscription) =>
  api.send({ ...resumeRequest(subscription), query: { preview: true } });

/** @param {Api.SubscriptionSummary} subscription @returns {Promise<Api.PausePreview>} */
const previewPause = (subscription, values, keepLonger = true) =>
  api.send(pauseRequest(subscription, values, { keepLonger, preview: true }));

// One subscription

/** @param {Api.SubscriptionSummary} subscription */
function openPause(subscription) {
  const { topic, name, pause } = subscription;
  const keepLonger = !pause;

  async function preview(values) {
    const { warnings } = await previewPause(subscription, values, keepLonger);
    if (warnings.length === 0) return h("p", {}, "No TTL or quota is reached at the current rate.");
    return warningBanners(warnings);
  }

  async function begin(values) {
    const untilMs = pauseEnd(values);
    await api.send(pauseRequest(subscription, values, { keepLonger, untilMs }));
    const { pause: stored } = await api.get(api.subscriptionPath(topic, name));
    reportPause(stored ? [stored] : [], untilMs, `Paused ${name}.`);
  }

  actionDialog({
    title: pause ? "Change the end of the pause" : "Pause subscription",
    submitLabel: pause ? "Save" : "Pause",
    permission: "consume",
    description: !pause && `Subscription ${name} will receive no more messages. ${PAUSE_EFFECT}`,
    fields: pauseFields(pause?.untilMs),
    request: (values) => pauseRequest(subscription, values, { keepLonger }),
    ...(pause ? { seen: subscription, successMessage: `Saved the pause of ${name}.` } : { send: begin }),
    preview,
    cli: (values) => [
      "subscriptions",
      "pause",
      topic,
      "--subscription",
      name,
      ...pauseOptions(values),
      ...(pause ? ["--replace"] : []),
    ],
  });
}

/** @param {Api.SubscriptionSummary} subscription */
function openResume(subscription) {
  const { topic, name, msgBacklog } = subscription;
  const backlog = msgBacklog ? `, starting with its backlog of ${format.count(msgBacklog, "message")}` : "";
  actionDialog({
    title: "Resume subscription",
    submitLabel: "Resume",
    permission: "consume",
    description: `Subscription ${name} will receive messages again${backlog}.`,
    request: () => resumeRequest(subscription),
    preview: async () => showResumePreview(await previewResume(subscription)),
    cli: () => ["subscriptions", "resume", topic, "--subscription", name],
    successMessage: `Resumed ${name}.`,
  });
}

/** A paused subscription has its buttons in `pauseBanner`. @param {Api.SubscriptionSummary} subscription */
export function pauseButton(subscription) {
  if (subscription.pause || isInternal(subscription.name)) return null;
  return button("Pause…", {
    key: "pause",
    needs: "pause",
    icon: "pause",
    disabledReason: refusal(subscription, "pause"),
    onclick: () => openPause(subscription),
  });
}

/** @param {Api.SubscriptionSummary} subscription */
export function pauseBanner(subscription) {
  if (!subscription.pause) return null;
  return banner({
    title: `${subscription.name} is paused, so its consumers receive no messages.`,
    text: describePause(subscription.pause),
    actions: h(
      "div",
      { class: "row" },
      button(subscription.pause.untilMs ? "Change end…" : "Set an end…", {
        disabledReason: refusal(subscription, "pause"),
        onclick: () => openPause(subscription),
      }),
      button("Resume…", {
        disabledReason: refusal(subscription, "resume"),
        icon: "play",
        variant: "primary",
        onclick: () => openResume(subscription),
      }),
    ),
  });
}

// Several subscriptions

/** @param {Api.SubscriptionSummary} subscription */
async function previewRow(subscription, values) {
  const { warnings, prefetchedMessages } = await previewPause(subscription, values);
  const kept = warnings.find(({ code }) => code === "longer_pause");
  if (kept) return { note: kept.message, codes: [kept.code] };

  const codes = [...new Set(warnings.map((warning) => warning.code))];
  const notes = codes.map((code) =>
    code === "prefetched" && prefetchedMessages
      ? `consumers hold up to ${format.count(prefetchedMessages, "message")}`
      : WARNINGS[code][0],
  );
  const presentEndMs = subscription.pause?.untilMs;
  if (presentEndMs) notes.unshift(`extends its pause beyond ${format.dateTime(presentEndMs)}`);
  return { note: notes.join(" · "), codes };
}

async function summarizePauses(subscriptions, _values, previews) {
  const byCode = Map.groupBy(
    [...previews.values()].flatMap((preview) => preview.codes),
    (code) => code,
  );
  const refused = subscriptions.length - previews.size;
  return [
    byCode.size === 0 && h("p", {}, "No TTL or quota is reached at the current rates."),
    [...byCode].map(([code, rows]) =>
      banner({
        tone: toneOf(code),
        text: `${WARNINGS[code][1]} on ${format.count(rows.length, "topic")}.`,
      }),
    ),
    refused > 0 &&
      h("p", {}, `The server will refuse ${format.count(refused, "subscription")}. See the list.`),
  ];
}

/** @type {import("../kit/bulk.js").BulkAction} */
export const pauseAction = {
  label: "Pause",
  icon: "pause",
  permission: "consume",
  description: `These subscriptions will receive no more messages. ${PAUSE_EFFECT}`,
  get fields() {
    return pauseFields();
  },
  keepsSelection: true,
  skipReason: (row) => refusal(row, "pause"),
  request: (subscription, values) => pauseRequest(subscription, values, { keepLonger: true }),
  previewRow,
  preview: summarizePauses,
};

/** @param {Api.SubscriptionSummary} subscription */
async function previewResumeRow(subscription) {
  const { warnings } = await previewResume(subscription);
  return { note: warnings.map(({ message }) => message).join(" "), endsOthers: warnings.length > 0 };
}

async function summarizeResumes(_subscriptions, _values, previews) {
  const count = [...previews.values()].filter((preview) => preview.endsOthers).length;
  if (count === 0) return null;
  return banner({
    tone: "warning",
    text: `This ends someone else's pause on ${format.count(count, "topic")}.`,
  });
}

/** @type {import("../kit/bulk.js").BulkAction} */
export const resumeAction = {
  label: "Resume",
  icon: "play",
  permission: "consume",
  description: "These subscriptions will receive messages again, starting with their backlogs.",
  keepsSelection: true,
  skipReason: (row) => refusal(row, "resume"),
  request: resumeRequest,
  previewRow: previewResumeRow,
  preview: summarizeResumes,
  isHarmful: (preview) => preview.endsOthers,
};
