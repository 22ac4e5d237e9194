/** Polling, and the page-wide state of live updates. */

import { ApiError } from "./api.js";
import { banner, button, errorState, loadingState } from "./components.js";
import { h, render } from "./dom.js";
import * as format from "./format.js";
import { params } from "./url.js";

/** Dispatches "change" when `status` may have changed, and "refresh" when all sources should reload. */
class LiveUpdates extends EventTarget {
  #sources = new Map();

  /** The worst status of any source, or undefined if the page has none. */
  get status() {
    const statuses = new Set(this.#sources.values());
    return ["gone", "reconnecting", "stale", "connecting", "live"].find((status) => statuses.has(status));
  }

  /** Record the status of a poll or a socket. Null removes the source. */
  report(source, status) {
    if (status) this.#sources.set(source, status);
    else this.#sources.delete(source);
    this.dispatchEvent(new Event("change"));
  }

  /** Reload all data on the page. */
  refresh() {
    this.dispatchEvent(new Event("refresh"));
  }
}

export const live = new LiveUpdates();

/**
 * Load data now and at an interval, except while the tab is hidden.
 * @template Data
 * @param {object} options
 * @param {() => Promise<Data>} options.load
 * @param {(data: Data) => void} options.show Never receives the result of a superseded request.
 * @param {Element} [options.element] Loading and error states take its place.
 *   After a transient error it stays, marked as stale.
 * @param {string[]} [options.dependsOn] URL parameters that trigger a reload, such as "range".
 * @param {number} [options.intervalMs]
 * @param {(error: ApiError) => void} [options.onError] Handles errors, and excludes the poll from the live
 *   indicator.
 * @returns {{refresh: () => Promise<void>, stop: () => void}}
 */
export function poll({ load, show, element, dependsOn = [], intervalMs = 5000, onError }) {
  const notice = h("div", { class: "notice", role: "status" });
  let timer;
  let latestRequest = 0;
  /** @type {?number} */
  let loadedAtMs = null;

  function setStatus(status, content) {
    if (!onError) live.report(notice, status);
    render(notice, content);
    element?.toggleAttribute("hidden", loadedAtMs === null);
    element?.classList.toggle("stale", status === "stale");
  }

  function showError(error) {
    if (!error.isTransient) loadedAtMs = null;
    if (loadedAtMs === null) return setStatus(error.isTransient ? "stale" : null, errorState(error, refresh));
    const title = `This data may be out of date. Last updated ${format.relative(loadedAtMs)}.`;
    setStatus(
      "stale",
      banner({ tone: "warning", title, text: error.message, actions: button("Retry", { onclick: refresh }) }),
    );
  }

  function schedule() {
    timer = setTimeout(() => (document.hidden ? schedule() : refresh()), intervalMs);
  }

  async function refresh() {
    clearTimeout(timer);
    const request = ++latestRequest;
    try {
      const data = await load();
      if (request !== latestRequest) return;
      loadedAtMs = Date.now();
      setStatus("live");
      show(data);
    } catch (error) {
      if (!(error instanceof ApiError)) reportError(error);
      if (request === latestRequest) (onError ?? showError)(error);
    }
    if (request === latestRequest) schedule();
  }

  function stop() {
    latestRequest++;
    clearTimeout(timer);
    unsubscribe();
    live.removeEventListener("refresh", refresh);
    live.report(notice, null);
    notice.remove();
  }

  const unsubscribe = params.subscribe(dependsOn, refresh);
  live.addEventListener("refresh", refresh);
  element?.before(notice);
  setStatus("connecting", loadingState());
  refresh();
  return { refresh, stop };
}
