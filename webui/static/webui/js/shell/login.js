/** Count down a login lockout. */

import { count } from "../kit/format.js";

const notice = document.getElementById("wait");
const endMs = Date.now() + Number(notice.dataset.seconds) * 1000;

function tick() {
  const seconds = Math.ceil((endMs - Date.now()) / 1000);
  document.getElementById("enter").toggleAttribute("disabled", seconds > 0);
  if (seconds > 0) {
    document.getElementById("left").textContent = count(seconds, "second");
    setTimeout(tick, 1000);
  } else {
    notice.classList.remove("danger");
    notice.textContent = "You can try again now.";
  }
}

tick();
