/** Progress for actions that take many requests. */

import { h, render } from "../kit/index.js";

/**
 * Add a progress bar to an action dialog.
 * Returns `show(text, ratio)`, which hides the bar if there is no text.
 */
export function addProgress(dialog) {
  const element = h("div", { class: "notice transfer", role: "status" });
  dialog.querySelector(".form-buttons").before(element);
  return (text, ratio) =>
    render(element, text && [h("progress", { value: ratio, "aria-label": "Progress" }), h("p", {}, text)]);
}
