/** Whom to call about a topic, as its properties `owner` and `runbook` say. */

import { h, icon, verbatim } from "../kit/index.js";

/** Any admin of a topic chooses the text, so no other scheme may become a link. @param {string} text */
export const isWebAddress = (text) => /^https?:\/\/[^\s/]\S*$/i.test(text) && URL.canParse(text);

/** @param {string} label @param {string} iconName @param {?string} [text] */
function contactItem(label, iconName, text) {
  if (!text?.trim()) return null;

  const link = { href: text, target: "_blank", rel: "noopener noreferrer", translate: "no" };
  const content = isWebAddress(text) ? h("a", link, new URL(text).host) : verbatim(text);
  return h("span", { class: "contact", title: text }, icon(iconName), `${label}: `, content);
}

/** @param {{owner?: ?string, runbook?: ?string}} contact A problem, or a topic's properties. */
export const contactItems = ({ owner, runbook }) =>
  [contactItem("Owner", "users", owner), contactItem("Runbook", "book-open", runbook)].filter(Boolean);

/** @param {Api.Problem} problem */
export function contactLine(problem) {
  const items = contactItems(problem);
  return items.length > 0 && h("span", { class: "contacts" }, items);
}
