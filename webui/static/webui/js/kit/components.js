/**
 * Small components. A `tone` is "accent", "success", "warning" or "danger". Icon names are those of Lucide.
 */

import { byId, h, uniqueId, verbatim } from "./dom.js";
import * as format from "./format.js";
import { highlight } from "./highlight.js";
import { config, deniedReason, isImpossible, needsAllowance, refusedReason } from "./session.js";

const TOAST_DURATION_MS = 6000;
const MAX_TOASTS = 4;
const MENU_MARGIN_PX = 6;
const TONE_ICONS = {
  accent: "info",
  success: "circle-check",
  warning: "triangle-alert",
  danger: "circle-alert",
};

/** The name must be a whole string in some module, where `webui/icons.py` finds it. */
export const icon = (name) => h("span", { class: "icon", "data-icon": name });
export const badge = (iconName, tone = "") => h("span", { class: `badge ${tone}` }, icon(iconName));
export const pill = (text, tone = "") => h("span", { class: `pill ${tone}` }, text);

/** A relative time, with the exact time as its tooltip. */
export const timestamp = (timeMs) =>
  h("span", { class: "nowrap", title: format.dateTime(timeMs) }, format.relative(timeMs));

/** A bar that is full at a ratio of 1. Show the value as text beside it. */
export const meter = (ratio, tone = "") =>
  h("span", { class: `meter ${tone}` }, h("span", { style: { width: `${Math.min(ratio, 1) * 100}%` } }));

/** A description list from an object of labels and values. */
export const facts = (values) =>
  h(
    "dl",
    { class: "facts" },
    Object.entries(values).map(([label, value]) => [h("dt", {}, label), h("dd", { translate: "no" }, value)]),
  );

/** A topic's name as a link, above its namespace. The namespace is never cut, because its end often matters. */
export function resourceName(topic, href, attributes = {}) {
  const [tenant, namespace, name] = topic.replace(/^topic:\/\//, "").split("/");
  return h(
    "div",
    { class: "resource-name", translate: "no" },
    h("a", { href, ...attributes }, name),
    h("p", { class: "muted small" }, `${tenant}/${namespace}`),
  );
}

/** The first few of a topic's properties as pills. */
export function propertyPills(properties, limit = 3) {
  const pairs = Object.entries(properties).map((pair) => pair.join("="));
  return [
    pairs.slice(0, limit).map((pair) => pill(verbatim(pair))),
    pairs.length > limit && pill(`+${pairs.length - limit}`),
  ];
}

/**
 * @typedef {object} ButtonOptions
 * @property {string} [icon]
 * @property {string} [variant] Any of "primary", "danger" and "quiet".
 * @property {import("./session.js").Permission} [permission] What the button's change requires.
 * @property {?string} [scope] Where it requires that, if not in the page's scope.
 * @property {string} [needs] The capability that the page's topic must have.
 * @property {string|false|null} [disabledReason]
 */

/**
 * A button, or a link if it has an `href`. Other options are attributes.
 * If the change is denied or `disabledReason` is set, the button stays focusable and shows the reason.
 * There is no button for what the topic can never do.
 * @param {any} label
 * @param {ButtonOptions & Record<string, any>} [options]
 */
export function button(
  label,
  { icon: iconName, variant = "", permission, scope, needs, disabledReason, ...attributes } = {},
) {
  if (isImpossible(needs)) return null;

  const reason = refusedReason(needs) || (permission && deniedReason(permission, scope)) || disabledReason;
  if (reason) {
    Object.assign(attributes, {
      "aria-disabled": true,
      title: reason,
      href: null,
      type: "button",
      onclick: () => toast(reason, "warning"),
    });
  }
  const [tag, type] = attributes.href ? ["a", null] : ["button", "button"];
  const note = needsAllowance(needs) && h("small", {}, "needs allowance");
  return h(tag, { type, class: `button ${variant}`, ...attributes }, iconName && icon(iconName), label, note);
}

/** A button that opens a list of other buttons, unless that is empty. */
export function menu(label, buttons) {
  if (!buttons.some(Boolean)) return null;

  function open(event) {
    const trigger = event.currentTarget;
    const list = trigger.nextElementSibling;
    trigger.popoverTargetElement = list;
    event.preventDefault();
    list.togglePopover();
    const { right, bottom } = trigger.getBoundingClientRect();
    list.style.left = `${Math.max(MENU_MARGIN_PX, right - list.offsetWidth)}px`;
    list.style.top = `${Math.min(bottom + MENU_MARGIN_PX, innerHeight - list.offsetHeight - MENU_MARGIN_PX)}px`;
  }
  return h(
    "div",
    {},
    button([label, icon("chevron-down")], { onclick: open }),
    h(
      "div",
      { class: "menu", popover: "auto", onclick: (event) => event.currentTarget.hidePopover() },
      buttons,
    ),
  );
}

/** A choice between a few `options`, given as an object of values and labels. */
export function segmented({ label, options, value, onchange }) {
  const select =
    (option) =>
    ({ currentTarget }) => {
      for (const sibling of currentTarget.parentElement.children)
        sibling.ariaPressed = sibling === currentTarget;
      onchange(option);
    };
  return h(
    "div",
    { class: "segmented", role: "group", "aria-label": label },
    Object.entries(options).map(([option, text]) =>
      h("button", { type: "button", "aria-pressed": option === value, onclick: select(option) }, text),
    ),
  );
}

/**
 * Preformatted text with a copy button.
 * @param {string|(() => Promise<string>)} source The text to copy, or a function that loads it.
 * @param {string} [label] @param {any} [content] What to show, if that is shortened or formatted.
 */
export function codeBlock(source, label = "code", content = source) {
  async function copy({ currentTarget }) {
    try {
      await copyText(
        typeof source === "function" ? await source() : source,
        currentTarget.previousElementSibling,
      );
    } catch (error) {
      toast(error.message, "danger");
    }
  }
  return h(
    "div",
    { class: "code" },
    h("pre", {}, content),
    button("", { icon: "copy", variant: "quiet", "aria-label": `Copy ${label}`, onclick: copy }),
  );
}

/** Copy text. If the browser refuses, select the element that displays it. */
export async function copyText(text, display) {
  try {
    await navigator.clipboard.writeText(text);
    toast("Copied to the clipboard.");
  } catch {
    // Over plain HTTP, only the user's own copy command can write to the clipboard.
    getSelection()?.selectAllChildren(display);
    const selected = String(getSelection());
    display.oncopy = (event) => {
      if (String(getSelection()) !== selected) return;
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    toast("Press Ctrl+C to copy the selected text.", "accent");
  }
}

/** Show text in backticks as code. */
export const inlineCode = (text = "") =>
  text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** Like `codeBlock`, with syntax highlighting. */
export const codeSample = (code, label) => codeBlock(code, label, highlight(code));

/** @param {{tone?: string, title?: any, text?: any, actions?: any}} options */
export function banner({ tone = "accent", title, text, actions }) {
  return h(
    "div",
    { class: `alert ${tone}` },
    icon(TONE_ICONS[tone]),
    h("div", { class: "grow" }, title && h("b", {}, title), h("p", {}, text)),
    actions,
  );
}

/**
 * Explain why there is nothing to show and what to do next.
 * @param {{icon?: string, tone?: string, title: any, text?: any, actions?: any}} options
 */
export function emptyState({ icon: iconName = "inbox", tone, title, text, actions }) {
  return h(
    "div",
    { class: "state" },
    badge(iconName, tone),
    h("strong", {}, title),
    text && h("p", {}, text),
    actions && h("div", { class: "row" }, actions),
  );
}

export const loadingState = () =>
  h("div", { class: "state" }, h("span", { class: "spinner" }), h("p", {}, "Loading…"));

/** Explain a failed or forbidden request. */
export function errorState(error, retry) {
  if (error.status === 403) {
    const text = `${error.reason} Ask an administrator to grant access to ${config.identity.role}.`;
    return emptyState({ icon: "lock", title: "Access denied", text });
  }
  const isInvalid = error.status === 400;
  return emptyState({
    icon: TONE_ICONS.danger,
    tone: "danger",
    title: isInvalid ? "Check your input" : "Could not load data",
    text: error.message,
    actions: [retry && !isInvalid && button("Retry", { onclick: retry }), error.actions],
  });
}

/**
 * Replace the page's content and actions, because its resource does not exist.
 * @param {Parameters<typeof emptyState>[0]} state
 */
export function showMissing(state) {
  // The controls address the resource by name, so they could change a new one with the same name.
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  for (const id of ["content", "actions"]) byId(id).hidden = true;
  byId("content").before(emptyState({ icon: "unplug", ...state }));
}

export function toast(text, tone = "success") {
  const toasts = byId("toasts");
  const element = toasts.appendChild(banner({ tone, text }));
  // The popover that was shown last lies above a dialog's backdrop.
  toasts.hidePopover();
  toasts.showPopover();
  if (toasts.childElementCount > MAX_TOASTS) toasts.children[0].remove();
  setTimeout(() => element.remove(), TOAST_DURATION_MS);
}

/** Open a modal dialog and return its element. Closing the dialog removes it. */
export function openDialog({ title, content, wide = false }) {
  const id = uniqueId();
  const close = button("", {
    icon: "x",
    variant: "quiet",
    "aria-label": "Close",
    onclick: () => dialog.close(),
  });
  // The style sheet shows the label while the dialog has a dangerous button.
  const installation = document.querySelector(".installation")?.cloneNode(true);
  const dialog = h(
    "dialog",
    { class: wide && "wide", "aria-labelledby": id },
    h("div", { class: "card-header" }, h("h2", { id, class: "grow" }, title), installation, close),
    content,
  );
  document.body.append(dialog);
  dialog.showModal();
  // The close event comes up to a frame later. Until then, the page would keep the closed dialog's content.
  new MutationObserver(() => dialog.remove()).observe(dialog, { attributeFilter: ["open"] });
  dialog.querySelector("input, select, textarea")?.focus();
  return dialog;
}

/** Save text or a Blob as a file. */
export function download(filename, content, type) {
  const href = URL.createObjectURL(new Blob([content], { type }));
  h("a", { href, download: filename }).click();
  URL.revokeObjectURL(href);
}
