/** Redeem a login link. Its token is in the URL fragment, so it reaches no access log or Referer header. */

import { h } from "../kit/dom.js";

function redeem() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!token) return;
  history.replaceState(null, "", location.pathname + location.search);
  const [form] = document.forms;
  form.append(h("input", { type: "hidden", name: "link_token", value: token }));
  form.submit();
}

addEventListener("hashchange", redeem);
redeem();
