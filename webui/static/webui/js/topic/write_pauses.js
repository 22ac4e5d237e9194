/** Pause the writes to a topic: the dialog, and the banners below the topic's header. */

import { actionDialog, api, banner, button, h, parseList, poll, render, verbatim } from "../kit/index.js";
import { describePause } from "../stats/subscriptions.js";
import { pauseEnd, pauseFields, pauseOptions, requireSamePause } from "../subscriptions/pause.js";
import { describeWrites, EVERYBODY, resumeWritesButton } from "./resume_writes.js";

const MAX_REASON_LENGTH = 200;
const MAX_SHOWN_WRITERS = 10;

/** @param {Api.WritePausePreview} preview */
function showPreview({ warnings, writers }) {
  const more = writers.length > MAX_SHOWN_WRITERS && ` and ${writers.length - MAX_SHOWN_WRITERS} more`;
  return [
    writers.length > 0
      ? h("p", {}, "Recent writers: ", verbatim(writers.slice(0, MAX_SHOWN_WRITERS).join(", ")), more)
      : h("p", {}, "No role has written to this topic recently."),
    warnings.map(({ code, message }) =>
      banner({ tone: code === "local" ? "accent" : "warning", text: message }),
    ),
  ];
}

/** A new pause would replace the end of an existing one. @param {Api.WritePause[]} pauses @param {string[]} roles */
function requireUnpaused(pauses, roles) {
  const wanted = roles.length > 0 ? roles : [EVERYBODY];
  const existing = pauses.find(({ role }) => wanted.includes(role));
  if (!existing) return;

  throw new api.ApiError(409, {
    reason: `${describeWrites(existing.role)} are already paused.`,
    hint: "Nothing was saved. The banner of that pause lets you change its end.",
  });
}

/** Begin a pause, or change the one that is given. @param {string} topic @param {Api.WritePause} [pause] */
export function openPauseWrites(topic, pause) {
  /** @param {any} values @returns {string[]} */
  const listRoles = (values) => (pause ? [pause.role] : (values.roles ?? []));

  /** @param {any} values @param {boolean} [preview] @returns {Api.Request} */
  function request(values, preview) {
    const roles = listRoles(values);
    return {
      method: "POST",
      path: api.path("scalable", topic, "pauseWrites"),
      query: { preview },
      body: {
        roles: roles.length > 0 ? roles : null,
        untilMs: pauseEnd(values),
        reason: values.reason || null,
      },
    };
  }

  /** @param {any} values */
  async function send(values) {
    const { pauses } = await api.get(api.path("scalable", topic, "writePauses"));
    const latest = pauses.find(({ role }) => role === pause?.role);
    if (pause) requireSamePause(pause, latest, values);
    else requireUnpaused(pauses, listRoles(values));

    return api.send(request(values));
  }

  const roles = {
    name: "roles",
    label: "Roles",
    placeholder: "Everybody",
    parse: (/** @type {string} */ text) => parseList(text),
    errorCodes: ["invalid_name"],
    help: "To pause only some producers, list their roles.",
  };
  const reason = {
    name: "reason",
    label: "Reason",
    maxlength: MAX_REASON_LENGTH,
    help: "Producers see it in their error.",
  };

  actionDialog({
    title: pause ? "Change the end of the pause" : "Pause writes",
    submitLabel: pause ? "Save" : "Pause",
    permission: "admin",
    scope: topic,
    description:
      !pause &&
      "Producers get an error, and must send those messages again later. Consumers continue, and open transactions can commit what they have stored.",
    fields: pause ? pauseFields(pause.untilMs) : [roles, ...pauseFields(), reason],
    request: (values) => request(values),
    send,
    preview: async (values) => showPreview(await api.send(request(values, true))),
    cli: (/** @type {any} */ values) => [
      "writes",
      "pause",
      topic,
      ...listRoles(values).flatMap((role) => ["--role", role]),
      ...pauseOptions(values),
      ...(values.reason ? ["--reason", values.reason] : []),
    ],
    successMessage: pause ? "Saved the pause." : "Paused the writes.",
  });
}

/** @param {string} topic @param {Api.WritePause} pause */
const pauseBanner = (topic, pause) =>
  banner({
    title: `${describeWrites(pause.role)} are paused.`,
    text: [describePause(pause), pause.reason && [" Reason: ", verbatim(pause.reason)]],
    actions: h(
      "div",
      { class: "row" },
      button(pause.untilMs ? "Change end…" : "Set an end…", {
        permission: "admin",
        onclick: () => openPauseWrites(topic, pause),
      }),
      resumeWritesButton(topic, pause.role),
    ),
  });

/** Show a topic's pauses until the result's `stop` is called. @param {Element} element @param {string} topic */
export const mountWritePauses = (element, topic) =>
  poll({
    load: () => api.get(api.path("scalable", topic, "writePauses")),
    show: ({ pauses }) =>
      render(
        element,
        pauses.map((pause) => pauseBanner(topic, pause)),
      ),
    onError: () => {}, // The last known pauses stay. The page reports a lost connection.
  });
