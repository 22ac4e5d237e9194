/** When the login ends, go to the login page, unless that would discard what the user has entered. */

import { api, banner, button, h, rootUrl } from "../kit/index.js";

const loginUrl = () => rootUrl("login", { next: location.pathname + location.search, ended: 1 });

export function watchLogin() {
  const notice = h("div", { class: "ended-login", role: "alert" });
  let editedForm;
  let hasEnded = false;

  function findUnsavedInput() {
    const dialog = [...document.querySelectorAll("dialog[open]")].at(-1);
    return dialog?.lastElementChild ?? (editedForm?.isConnected ? editedForm : null);
  }

  function offerLogin() {
    hasEnded = true;
    const input = findUnsavedInput();
    if (!input) return location.assign(loginUrl());
    if (notice.nextElementSibling === input) return;

    notice.replaceChildren(
      banner({
        tone: "warning",
        title: "Your login has ended.",
        text: "Log in again in a new tab, and continue here. Your input stays.",
        actions: button("Log in", { icon: "external-link", href: loginUrl(), target: "_blank" }),
      }),
    );
    input.before(notice);
  }

  function resume() {
    if (!hasEnded) return;
    hasEnded = false;
    notice.remove();
    // A login replaces the token with which the page was rendered.
    document.querySelector(".account [name=csrfmiddlewaretoken]").setAttribute("value", api.csrfToken());
  }

  document.addEventListener("input", ({ target }) => {
    editedForm = /** @type {Element} */ (target).closest("main :is(.form, .policy-form)") ?? editedForm;
  });
  api.login.addEventListener("ended", offerLogin);
  api.login.addEventListener("valid", resume);
}
