/** Run a queue's jobs now, cancel them or keep them as dead letters: one job, or all that match a search. */

import { actionDialog, api, button, format, h, render, toast } from "../kit/index.js";
import { addProgress } from "../messages/progress.js";
import { messageSummary } from "../messages/summary.js";
import { messageId } from "../messages/values.js";
import { askForDeadLetterTopic, deadLetterTopicField, showWarnings } from "./dead_letter_topic.js";

/** @typedef {keyof typeof VERBS} Verb */
/** @typedef {Pick<Api.QueueJobProgress, "changed"|"running"|"skipped"|"undecoded"|"scanned">} Totals */

const VERBS = {
  run: {
    title: "Run … now",
    command: "run-jobs",
    effect: "will be next for the consumers",
    done: "will run now",
  },
  deadLetter: {
    title: "Move … to the dead letters",
    command: "dead-letter-jobs",
    effect: "will move to",
    done: "moved to the dead letters",
  },
  cancel: { title: "Cancel …", command: "cancel-jobs", effect: "will be cancelled", done: "cancelled" },
};
export const STATES = { ready: "Ready", running: "Running", retrying: "Retrying", scheduled: "Scheduled" };
const CLI_OPTIONS = {
  state: "--state",
  text: "--text",
  key: "--key",
  field: "--field",
  property: "--property",
  sinceMs: "--from",
  untilMs: "--to",
  deadLetterTopic: "--dead-letter-topic",
};

/** @returns {Totals} */
const noTotals = () => ({ changed: 0, running: 0, skipped: 0, undecoded: 0, scanned: 0 });

/** @param {Totals} totals @param {Api.QueueJobProgress} page */
function add(totals, page) {
  for (const name of /** @type {(keyof Totals)[]} */ (Object.keys(totals))) totals[name] += page[name];
}

/** Say which of the selected jobs stay as they are. @param {Verb} verb @param {Totals} totals */
export function describeRest(verb, { running, skipped, undecoded }) {
  const skippedReason = verb === "run" ? "already ready or finished" : "already finished";
  const parts = [
    running > 0 && `${format.count(running, "job")} that a handler may have`,
    skipped > 0 && `${format.count(skipped, "job")} ${skippedReason}`,
    undecoded > 0 && `${format.count(undecoded, "job")} that could not be searched`,
  ].filter(Boolean);
  return parts.length > 0 ? `Left alone: ${parts.join(", ")}.` : "";
}

/** @param {Verb} verb @param {Api.QueueJob["state"]} state @returns {import("../kit/fields.js").Field[]} */
function searchFields(verb, state) {
  const group = "Jobs that meet all of these";
  const { retrying, scheduled } = STATES;
  const options = { "": "Any", ...(verb === "run" ? { retrying, scheduled } : STATES) };
  const optional = (/** @type {string} */ text) => text || undefined;
  const condition = { group, parse: (/** @type {string} */ text) => (text ? [text] : undefined) };
  const time = {
    group,
    type: "datetime-local",
    step: 1,
    parse: (/** @type {string} */ text) => (text ? format.parseInputTime(text) : undefined),
  };

  return [
    {
      name: "state",
      label: "State",
      group,
      type: "select",
      options,
      // "Ready" is only the first tab, and a bad backfill can have jobs in any state.
      value: state in options && state !== "ready" ? state : "",
      parse: optional,
    },
    { name: "text", label: "Contains text", group, maxlength: 1024, parse: optional },
    { name: "key", label: "Exact key", group, keepsSpaces: true, parse: optional },
    { name: "field", label: "JSON field", placeholder: "customer.id=7", ...condition },
    { name: "property", label: "Property", placeholder: "name=value", ...condition },
    { name: "sinceMs", label: "Stored from", ...time },
    { name: "untilMs", label: "Stored before", ...time },
  ];
}

/** Whether the user has narrowed the jobs down by more than their state. @param {Record<string, any>} values */
const hasCondition = ({ state: _, ...conditions }) =>
  Object.values(conditions).some((value) => value !== undefined);

/** In a search field, people press Enter to search. That must not change the jobs. @param {KeyboardEvent} event */
function ignoreEnterInSearch(event) {
  const isInSearch = event.target instanceof HTMLInputElement && event.target.closest("fieldset");
  if (event.key === "Enter" && isInSearch) event.preventDefault();
}

/** @param {Record<string, any>} body */
function toArguments(body) {
  const toText = (/** @type {string} */ name) =>
    name.endsWith("Ms") ? new Date(body[name]).toISOString() : String(body[name]);
  const given = Object.entries(CLI_OPTIONS).filter(([name]) => body[name] !== undefined);
  return [
    ...(body.jobs ? ["--message", messageId(body.jobs[0])] : []),
    ...given.flatMap(([name, option]) => [option, toText(name)]),
    ...(body.all && given.every(([name]) => name === "deadLetterTopic") ? ["--all"] : []),
    ...(body.includeRunning ? ["--include-running"] : []),
  ];
}

/**
 * Act on one `job`, or else let the user search among those of a `state`.
 * @param {Verb} verb
 * @param {{topic: string, subscription: string, state: Api.QueueJob["state"], job?: Api.QueueJob}} target
 */
export function openJobAction(verb, { topic, subscription, state, job }) {
  const { title, command, effect, done } = VERBS[verb];
  const id = job && /** @type {Api.MessageId} */ ({ segmentId: job.segmentId, offset: job.offset });
  const controls = h("span", { class: "contents" });

  // The preview fixes the cursor, so no other job is included. After an error, the action goes on from it.
  /** @type {{cursor: ?string, count: number, totals: Totals}} */
  let plan = { cursor: null, count: 0, totals: noTotals() };
  let latestPreview = 0;

  /** @param {any} values */
  function toBody(values) {
    // The user has chosen running jobs as such. A job that starts meanwhile is otherwise left alone.
    const includesRunning = verb !== "run" && (job ? job.state : values.state) === "running";
    return {
      ...values,
      ...(id ? { jobs: [id] } : { all: true }),
      ...(includesRunning && { includeRunning: true }),
    };
  }

  /** @param {any} values @param {?string} cursor @param {boolean} [preview] @returns {Api.Request} */
  function request(values, cursor, preview) {
    const body = { ...toBody(values), ...(cursor && { cursor }) };
    const [method, query] = [/** @type {const} */ ("POST"), { preview }];
    if (verb === "run")
      return { method, path: api.subscriptionPath(topic, subscription, "jobs", "run"), query, body };
    if (verb === "cancel")
      return { method, path: api.subscriptionPath(topic, subscription, "jobs", "cancel"), query, body };
    return { method, path: api.subscriptionPath(topic, subscription, "jobs", "deadLetter"), query, body };
  }

  /** @param {any} values */
  async function preview(values) {
    const number = ++latestPreview;
    const totals = noTotals();
    plan = { ...plan, count: 0 };
    showProgress();

    /** @type {Api.QueueJobProgress} */
    let page = await api.send(request(values, null, true));
    add(totals, page);
    while (page.cursor && dialog.open && number === latestPreview) {
      const ratio = totals.scanned / (totals.scanned + page.remaining);
      showProgress(`Counting: ${format.count(totals.changed, "job")} so far`, ratio);
      page = await api.send(request(values, page.cursor, true));
      add(totals, page);
    }
    if (number !== latestPreview) return null;

    showProgress();
    plan = { cursor: page.startCursor, count: totals.changed, totals: noTotals() };
    const count = h("b", {}, format.count(totals.changed, "job"));
    const target = page.deadLetterTopic && [
      " ",
      h("b", { translate: "no" }, page.deadLetterTopic.replace("topic://", "")),
    ];
    return [
      id && (await messageSummary(topic, id)),
      h("p", {}, count, ` ${effect}`, target, ". ", describeRest(verb, totals)),
      (!id || totals.changed > 0) && showWarnings(page.warnings),
    ];
  }

  /** @param {any} values */
  async function send(values) {
    const own = plan;
    let isStopping = false;
    freezeFields(true);
    try {
      while (own.cursor && dialog.open) {
        const text = `${format.number(own.totals.changed)} of ${format.count(own.count, "job")} done`;
        const ratio = Math.min(1, own.totals.changed / own.count);
        if (isStopping) {
          isStopping = false;
          showProgress(`Stopped with ${text}`, ratio);
          await waitToContinue();
          continue;
        }
        if (!id) {
          showProgress(text, ratio);
          render(controls, button("Stop", { onclick: () => (isStopping = true) }));
        }

        /** @type {Api.QueueJobProgress} */
        const page = await api.send(request(values, own.cursor));
        add(own.totals, page);
        own.cursor = page.cursor;
      }
    } finally {
      render(controls);
      freezeFields(false);
    }
    return own;
  }

  /** An edit would show another count than that of the action which is under way. @param {boolean} isFrozen */
  function freezeFields(isFrozen) {
    for (const field of dialog.querySelectorAll(".field")) field.toggleAttribute("inert", isFrozen);
  }

  const waitToContinue = () =>
    new Promise((resolve) => {
      render(controls, button("Continue", { onclick: resolve }));
      dialog.addEventListener("close", resolve, { once: true });
    });

  /** @param {typeof plan} result */
  function report({ totals, cursor }) {
    const rest = cursor ? "Stopped before the end." : describeRest(verb, totals);
    toast(
      `${format.count(totals.changed, "job")} ${done}. ${rest}`.trim(),
      cursor || totals.running ? "warning" : "success",
    );
  }

  const dialog = actionDialog({
    title: title.replace("…", id ? `job ${messageId(id)}` : "all matching jobs"),
    submitLabel: title.replace("…", id ? "job" : "jobs"),
    cancelLabel: "Close",
    wide: !id,
    description: `This applies only to ${subscription}${id ? "" : ", and to no job that arrives after the count"}.`,
    fields: [
      ...(id ? [] : searchFields(verb, state)),
      ...(verb === "deadLetter" ? [deadLetterTopicField(topic)] : []),
    ],
    permission: "consume",
    scope: topic,
    danger: verb === "cancel",
    confirmText: (values) =>
      verb === "cancel" && plan.count > 1 && !hasCondition(values) ? subscription : null,
    preview: (values) => preview(values).catch((error) => askForDeadLetterTopic(error, dialog)),
    isRefused: () => plan.count === 0,
    request: (values) => request(values, null),
    cli: (values) => [
      "subscriptions",
      command,
      topic,
      "--subscription",
      subscription,
      ...toArguments(toBody(values)),
    ],
    buttons: controls,
    send,
    onSuccess: report,
  });
  dialog.addEventListener("keydown", ignoreEnterInSearch);
  const showProgress = addProgress(dialog);
}
