/** Create, list and end the silences that keep webhooks from reporting problems. */

import { INSTALLATION } from "../admin/scopes.js";
import {
  actionDialog,
  api,
  button,
  can,
  config,
  format,
  h,
  poll,
  render,
  timestamp,
  toast,
} from "../kit/index.js";

const MAX_RESOURCES = 100;
const MAX_NAMED = 3;
const MAX_LISTED = 200;
const MAX_NOTE_CHARACTERS = 500;
const DAY_SECONDS = 86_400;
const DURATIONS = {
  3600: "1 hour",
  14400: "4 hours",
  [DAY_SECONDS]: "1 day",
  [3 * DAY_SECONDS]: "3 days",
  [7 * DAY_SECONDS]: "7 days",
  [30 * DAY_SECONDS]: "30 days",
};

/** @param {Api.Problem} problem */
export const isSilenced = (problem) => problem.silencedUntilMs > Date.now();

/** @returns {{permission: import("../kit/session.js").Permission, scope: string}} */
const requirement = (resource) => ({
  permission: resource === INSTALLATION ? "superuser" : "admin",
  scope: resource,
});

function maySilence(resource) {
  const { permission, scope } = requirement(resource);
  return can(permission, scope);
}

/**
 * Return a button that silences open problems of one kind, cause and subscription, unless all are silenced.
 * @param {Api.Problem[]} problems
 */
export function silenceButton(problems) {
  const loud = problems.filter((problem) => !isSilenced(problem));
  if (loud.length === 0) return null;

  const resources = [...new Set(loud.map((problem) => problem.resource || INSTALLATION))];
  const allowed = resources.filter(maySilence);
  return button(h("span", {}, "Silence…"), {
    icon: "bell-off",
    variant: "quiet silence",
    ...requirement(allowed[0] ?? resources[0]),
    onclick: () => openSilence(loud, allowed, resources.length - allowed.length),
  });
}

/**
 * The cause of a lag changes as consumers come and go, so its silence covers every cause.
 * Any other silence is narrow enough that a different or a worse problem is still reported.
 * @param {Api.Problem[]} problems
 */
function findMatcher(problems) {
  const [{ kind, subscription, details }] = problems;
  if (kind === "lag") return { kind, subscription, cause: null, severity: null };

  const isWarning = problems.every(({ severity }) => severity === "warning");
  return { kind, subscription, cause: details.cause, severity: isWarning ? "warning" : null };
}

/** Return the sets of resources that the user can choose from: the affected ones, or a whole namespace. */
function listChoices(resources) {
  const affected = resources.slice(0, MAX_RESOURCES);
  const [first] = affected;
  const names = affected.length > 1 ? `Only the ${affected.length} that are affected now` : first;
  const choices = [{ label: first === INSTALLATION ? "The cluster" : names, resources: affected }];

  const topics = resources.map((resource) => resource.split("/")).filter((parts) => parts.length === 3);
  const namespaces = new Set(topics.map(([tenant, namespace]) => `${tenant}/${namespace}`));
  for (const namespace of [...namespaces].filter(maySilence).sort())
    choices.push({ label: `All topics in ${namespace}`, resources: [namespace] });
  return choices;
}

function nameSome(names) {
  const more = names.length > MAX_NAMED ? ` and ${names.length - MAX_NAMED} more` : "";
  return names.slice(0, MAX_NAMED).join(", ") + more;
}

/** @param {Api.Problem[]} problems @param {any} resources @param {number} deniedCount */
function openSilence(problems, resources, deniedCount) {
  const matcher = findMatcher(problems);
  const choices = listChoices(resources);

  actionDialog({
    title: "Silence",
    description: [
      h("b", {}, describeMatcher(matcher)),
      h("p", {}, "It stays visible. Webhooks report it again when the silence ends."),
      matcher.severity && h("p", {}, "If it becomes critical, they report it at once."),
    ],
    fields: [
      {
        name: "note",
        label: "Note",
        required: true,
        maxlength: MAX_NOTE_CHARACTERS,
        placeholder: "Why nobody needs to be told",
      },
      {
        name: "seconds",
        label: "Duration",
        type: "select",
        options: DURATIONS,
        value: DAY_SECONDS,
        parse: Number,
      },
      {
        name: "resources",
        label: "Applies to",
        type: "select",
        options: Object.fromEntries(choices.map(({ label }, index) => [index, label])),
        parse: (index) => choices[index].resources,
        help: [
          resources.length > 1 ? `Affected: ${nameSome(resources)}. ` : "",
          deniedCount > 0 ? `You lack the admin permission on ${format.count(deniedCount, "other")}.` : "",
        ].join(""),
      },
    ],
    request: (values) => ({
      method: "POST",
      path: "scalable-problems/silences",
      body: { ...matcher, ...values },
    }),
    cli: (values) => [
      "silences",
      "create",
      ...values.resources,
      ...Object.entries(matcher).flatMap(([name, value]) => (value ? [`--${name}`, value] : [])),
      ...["--for", `${values.seconds / 3600}h`, "--note", values.note],
    ],
    onSuccess: reportSilences,
  });
}

/** @param {Api.SilenceList} created */
function reportSilences({ silences }) {
  const [first, ...others] = silences.map(({ warning }) => warning).filter(Boolean);
  if (!first) return toast("Silenced.");

  const more = others.length > 0 ? ` The same applies to ${format.count(others.length, "other")}.` : "";
  toast(`Silenced. ${first}${more}`, "warning");
}

/**
 * "Lag of billing", or "Quota (storage, warning)"
 * @param {Partial<Record<keyof Api.Silence, any>>} silence
 */
function describeMatcher({ kind, subscription, cause, severity }) {
  const words = (code) => code.replaceAll("_", " ").toLowerCase();
  const conditions = [cause, severity].filter(Boolean).map(words).join(", ");
  const name = kind[0].toUpperCase() + words(kind.slice(1));
  return `${name}${subscription ? ` of ${subscription}` : ""}${conditions ? ` (${conditions})` : ""}`;
}

/** @param {Api.Silence[]} silences */
function describeResources(silences) {
  const names = silences.map(({ resource }) => (resource === INSTALLATION ? "the cluster" : resource));
  return nameSome(names);
}

/** @param {Api.Silence} silence */
const describeNote = ({ note, createdBy }) =>
  h("p", {}, note, createdBy && h("span", { class: "muted" }, ` – ${createdBy}`));

/** @param {Api.Silence[]} silences Those that were created together, and that the user may end. */
function openEnd(silences) {
  const [first] = silences;
  /** @param {Api.Silence} silence @returns {Api.Request} */
  const request = ({ id }) => ({ method: "DELETE", path: api.path("scalable-problems", "silences", id) });

  async function send() {
    for (const silence of silences) {
      try {
        await api.send(request(silence));
      } catch (error) {
        if (error.code !== "silence_not_found") throw error; // An earlier attempt may have ended it.
      }
    }
  }

  actionDialog({
    title: "End silence",
    description: [
      h("b", {}, `${describeMatcher(first)} in ${describeResources(silences)}`),
      describeNote(first),
      h("p", {}, "Webhooks will report the open problems that no other silence covers."),
    ],
    request: () => request(first),
    send,
    cli: () => ["silences", "end", first.id],
    successMessage: "Ended the silence.",
  });
}

/** @param {Api.Silence[]} silences Those that were created together. */
function silenceRow(silences) {
  const [first] = silences;
  const allowed = silences.filter(({ resource }) => maySilence(resource));
  return h(
    "li",
    { key: first.id },
    h(
      "div",
      { class: "grow" },
      h("b", {}, describeMatcher(first)),
      h("span", { class: "muted small" }, " · ends ", timestamp(first.endsAtMs)),
      describeNote(first),
      h("p", { class: "muted small", translate: "no" }, describeResources(silences)),
    ),
    button("End…", { ...requirement((allowed[0] ?? first).resource), onclick: () => openEnd(allowed) }),
  );
}

export function mountSilences(element) {
  /** @param {Api.SilencePage} page */
  function show({ silences, nextOffset }) {
    if (silences.length === 0) return render(element, h("p", { class: "muted" }, "Nothing is silenced."));

    const together = Map.groupBy(silences, (silence) => `${silence.createdAtMs} ${describeMatcher(silence)}`);
    const attributes = { class: "context-list", tabindex: 0, "aria-label": "Silences" };
    render(
      element,
      h("ul", attributes, [...together.values()].map(silenceRow)),
      nextOffset !== null &&
        h(
          "p",
          { class: "muted small" },
          `These are the newest ${MAX_LISTED}. Choose a namespace for others.`,
        ),
    );
  }

  const load = () => api.get("scalable-problems/silences", { resource: config.namespace, limit: MAX_LISTED });
  poll({ element, load, show, intervalMs: 30_000 });
}
