/** How long a topic, or the topics of a namespace, keep messages and sessions: what holds, and a dialog to set it. */

import { call, get } from "./api.js";
import { ask, changing } from "./dialogs.js";
import { duration, element, rate } from "./format.js";
import { trouble } from "./freshness.js";
import { renew } from "./renew.js";

const ENDPOINTS = { retentionSeconds: "retentionPolicy", sessionGraceSeconds: "sessionGrace" };
const NAMES = { retentionSeconds: "Retention of read messages", sessionGraceSeconds: "Grace of a consumer that is away" };

/** @param {string} name @param {number} seconds */
function lasting(name, seconds) {
  if (name === "retentionSeconds" && seconds < 0) return "for ever";
  const whole = `${rate(seconds)} s`;
  return seconds < 120 ? whole : `${whole} (${duration(seconds * 1000)})`;
}

export class Lifetimes {
  /** @param {string} path of the topic or namespace */
  constructor(path) {
    this.path = path;
    this.place = document.getElementById("lifetimes-pairs");
    this.button = /** @type {HTMLButtonElement} */ (document.getElementById("lifetimes-edit"));
    this.button.addEventListener("click", () => this.open());
  }

  async read() {
    try {
      const reads = Object.entries(ENDPOINTS).map(async ([name, endpoint]) => [name, await get(`${this.path}/${endpoint}`)]);
      this.settings = Object.fromEntries(await Promise.all(reads));
      renew(this.place, Object.keys(NAMES).flatMap((name) => [element("dt", {}, NAMES[name]), element("dd", { "data-field": name }, this.said(name))]));
      this.button.disabled = false;
      changing(this.button);
    } catch (error) {
      renew(this.place, [element("dt", {}, `It cannot be read: ${trouble(error)}`)]);
    }
  }

  /** What holds and who set it. */
  said(name) {
    const { value, source } = this.settings[name].effective;
    if (this.settings[name][name] !== null) return `${lasting(name, value)}, set here`;
    return source === "default" ? `${lasting(name, value)}, the default` : `${lasting(name, value)}, set by its ${source}`;
  }

  open() {
    const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("lifetimes-dialog"));
    const form = /** @type {HTMLFormElement} */ (dialog.querySelector("form"));
    for (const name of Object.keys(NAMES)) form.elements[name].value = this.settings[name][name] ?? "";
    ask(dialog, async () => {
      try {
        for (const [name, endpoint] of Object.entries(ENDPOINTS)) {
          const value = typed(form.elements[name].value);
          if (value === this.settings[name][name]) continue;
          if (value === null) await call("DELETE", `${this.path}/${endpoint}`);
          else await call("POST", `${this.path}/${endpoint}`, { [name]: value });
        }
      } finally {
        await this.read();
      }
    });
  }
}

/** What is typed as REST takes it: nothing is inherited; what is no number goes as it is, so that the server says what is wrong. @param {string} text */
function typed(text) {
  if (!text.trim()) return null;
  const number = Number(text);
  return Number.isFinite(number) ? number : text.trim();
}
