/** Pause the writes to a topic: the dialog, and the banners below the topic's header. */

import { actionDialog, api, banner, button, h, parseList, poll, render, verbatim } from "../kit/index.js";
import { describePause } from "../stats/subscriptions.js";
import { pauseEnd, pauseFields, pauseOptions, reportPause } from "../subscriptions/pause.js";
import { warningBanners } from "../subscriptions/pause_warnings.js";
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
    warningBanners(warnings),
  ];
}

/** Begin a pause, or change the one that is given. @param {string} topic @param {Api.WritePause} [pause] */
export function openPauseWrites(topic, pause) {
  /** @param {any} values @returns {string[]} */
  const listRoles = (values) => (pause ? [pause.role] : (values.roles ?? []));

  /** @param {any} values @param {{preview?: boolean, untilMs?: ?number}} [options] @returns {Api.Request} */
  function request(values, { preview, untilMs = pauseEnd(values) } = {}) {
    const roles = listRoles(values);
    return {
      method: "POST",
      path: api.path("scalable", topic, "pauseWrites"),
      query: { preview, keepLonger: pause ? false : null },
      body: {
        roles: roles.length > 0 ? roles : null,
        untilMs,
        reason: values.reason || (pause ? "" : null),
      },
    };
  }

  /** @param {any} values */
  async function readPauses(values) {
    const { pauses } = await api.get(api.path("scalable", topic, "writePauses"));
    const roles = listRoles(values);
    return pauses.filter(({ role }) => (roles.length > 0 ? roles.includes(role) : role === EVERYBODY));
  }

  /** @param {any} values */
  async function begin(values) {
    const untilMs = pauseEnd(values);
    await api.send(request(values, { untilMs }));
    reportPause(await readPauses(values), untilMs, "Paused the writes.");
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
    value: pause?.reason,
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
    fields: pause ? [...pauseFields(pause.untilMs), reason] : [roles, ...pauseFields(), reason],
    request: (values) => request(values),
    ...(pause ? { seen: pause, successMessage: "Saved the pause." } : { send: begin }),
    preview: async (values) => showPreview(await api.send(request(values, { preview: true }))),
    cli: (/** @type {any} */ values) => [
      "writes",
      "pause",
      topic,
      ...listRoles(values).flatMap((role) => ["--role", role]),
      ...pauseOptions(values),
      ...(values.reason ? ["--reason", values.reason] : []),
      ...(pause ? ["--replace"] : []),
    ],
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
