/** When the login ends, go to the login page, unless that would discard what the user has entered. */

import { api, banner, button, byId, h, render, rootUrl } from "../kit/index.js";

const loginUrl = () => rootUrl("login", { next: location.pathname + location.search, ended: 1 });

export function watchLogin() {
  const notice = h("div", { class: "ended-login", role: "alert" });
  let editedForm;
  let hasEnded = false;

  function findUnsavedInput() {
    const dialog = [...document.querySelectorAll("dialog[open]")].at(-1);
    return dialog?.lastElementChild ?? (editedForm?.isConnected ? editedForm : null);
  }

  function showNotice(title, href) {
    hasEnded = true;
    render(
      notice,
      banner({
        tone: "warning",
        title,
        text: "Log in again in a new tab, and continue here. Your input stays.",
        actions: button("Log in", { icon: "external-link", href, target: "_blank" }),
      }),
    );

    const input = findUnsavedInput();
    if (input && notice.nextElementSibling !== input) input.before(notice);
    if (!input && notice.parentElement !== byId("content")) byId("content").prepend(notice);
  }

  function offerLogin() {
    if (findUnsavedInput()) showNotice("Your login has ended.", loginUrl());
    else location.assign(loginUrl());
  }

  // Any page leads to the gateway's login. This page stays, because a gateway that blocks only the API
  // would make it reload forever.
  const offerGatewayLogin = () => showNotice("Your login at the gateway has ended.", rootUrl(""));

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
  api.login.addEventListener("intercepted", offerGatewayLogin);
  api.login.addEventListener("valid", resume);
}
