/**
 * Show changes as "old → new", with what each would delete or block.
 *
 * @typedef {{topic?: ?string, kind?: string, harmful: boolean, description: string}} Effect
 *
 * @typedef {object} Outcome The part of the server's preview of one change that the list needs.
 * @property {Partial<Api.SettingChange> & {target: string}} change
 * @property {string} label
 * @property {string} oldText
 * @property {string} newText
 * @property {Effect[]} effects
 * @property {string} [status]
 */

import { actionDialog, format, h, pill } from "../kit/index.js";
import { describePolicy } from "../scaling/policy_fields.js";

const MAX_OPEN_EFFECTS = 10;
const STATUSES = {
  failed: ["Failed", "danger"],
  conflict: ["Changed meanwhile", "warning"],
  applied: ["Done", "success"],
  unchanged: ["No change", ""],
};

const withoutScheme = (topic) => topic.replace("topic://", "");

/** @param {Outcome} outcome */
const isHarmful = ({ effects }) => effects.some((effect) => effect.harmful);

/** Lower ranks come first, so that a long list hides nothing important. @param {Outcome} outcome */
function rank(outcome) {
  if (["failed", "conflict"].includes(outcome.status)) return 0;
  if (isHarmful(outcome)) return 1;
  return outcome.status in STATUSES ? 3 : 2;
}

/** @param {Outcome[]} outcomes */
export function changeList(outcomes) {
  const sorted = outcomes.toSorted((a, b) => rank(a) - rank(b));
  const byTarget = Map.groupBy(sorted, (outcome) => outcome.change.target);
  return h(
    "ul",
    { class: "change-list", tabindex: 0, "aria-label": "Changes" },
    [...byTarget].map(([target, members]) =>
      h("li", {}, h("p", { class: "muted small", translate: "no" }, target), members.map(describeOutcome)),
    ),
  );
}

/**
 * Return the old and the new value in words. The server has none for a policy's fields.
 * @param {Outcome} outcome
 */
export function describeValues({ change, oldText, newText, status }) {
  // In a conflict, `change.old` is no longer the present value.
  if (change.setting !== "autoScalePolicy" || status === "conflict") return [oldText, newText];
  return [describePolicy(change.old ?? {}) || oldText, describePolicy(change.new ?? {}) || newText];
}

/** @param {Outcome} outcome */
function describeOutcome(outcome) {
  const { change, label, status, effects } = outcome;
  const [oldText, newText] = describeValues(outcome);
  const owner = change.subscription ?? change.role;
  const [statusLabel, tone] = STATUSES[status] ?? [];
  return [
    h(
      "p",
      {},
      owner && !label.includes(owner) ? `${label} (${owner}): ` : `${label}: `,
      status !== "unchanged" && `${oldText} → `,
      h("b", {}, newText),
      statusLabel && [" ", pill(statusLabel, tone)],
    ),
    describeEffects(effects, change.target),
  ];
}

/** @param {Effect[]} effects @param {string} target */
function describeEffects(effects, target) {
  const nameOf = (topic) => withoutScheme(topic).replace(`${target}/`, "");

  /** @param {Effect} effect */
  function describe({ topic, harmful, description }) {
    const isElsewhere = topic && withoutScheme(topic) !== target;
    return h(
      "p",
      { class: harmful ? "effect harmful" : "effect" },
      isElsewhere ? [h("b", {}, nameOf(topic)), `: ${description}.`] : `${format.capitalize(description)}.`,
    );
  }

  /** @param {Effect[]} members @param {string} singular @param {string} [plural] */
  function fold(members, singular, plural) {
    const rest = members.slice(MAX_OPEN_EFFECTS);
    return [
      members.slice(0, MAX_OPEN_EFFECTS).map(describe),
      rest.length > 0 &&
        h("details", {}, h("summary", {}, format.count(rest.length, singular, plural)), rest.map(describe)),
    ];
  }

  const { kept = [], others = [] } = Object.groupBy(effects, ({ kind }) =>
    kind === "keeps_override" ? "kept" : "others",
  );
  return [
    fold(others, "more effect"),
    fold(kept, "more topic keeps its own value", "more topics keep their own values"),
  ];
}

/**
 * Open an editor for something that the server's lists of changes do not cover, such as a tenant's limit.
 * `review` describes the change. If that is harmful, the user must type the name of its target.
 * @param {Parameters<typeof actionDialog>[0] & {review: (values: any) => Promise<Outcome>}} action
 */
export function reviewDialog({ review, ...action }) {
  const outcomes = new WeakMap();
  return actionDialog({
    ...action,
    submitsEarly: true,
    async preview(values) {
      outcomes.set(values, await review(values));
      return changeList([outcomes.get(values)]);
    },
    confirmText(values) {
      const outcome = outcomes.get(values);
      return isHarmful(outcome) ? outcome.change.target : null;
    },
  });
}
