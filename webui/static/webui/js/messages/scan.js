/** A scan of a topic in bounded requests, which the user can stop and continue. */

import { api, banner, button, format, h, pageUrl } from "../kit/index.js";
import { repairButtons, skipCorruptButton } from "./skip.js";

export class Scan {
  messages = [];
  /** The latest response. */
  last = null;
  scanned = 0;
  undecoded = 0;
  skipped = false;
  isRunning = false;
  error = null;
  #read;
  #onChange;
  #isLooping = false;

  /**
   * @param {object} options
   * @param {(page: {cursor: ?string, count: number}) => Promise<any>} options.read
   * @param {number} options.wanted The scan pauses when it has this many messages.
   * @param {?string} [options.cursor]
   * @param {(scan: Scan) => void} options.onChange
   */
  constructor({ read, wanted, cursor = null, onChange }) {
    this.wanted = wanted;
    this.cursor = cursor;
    this.firstCursor = cursor;
    this.#read = read;
    this.#onChange = onChange;
  }

  get hasMore() {
    return this.last?.hasMore ?? true;
  }

  get heldBack() {
    return this.last?.heldBack ?? 0;
  }

  get isDone() {
    return !this.hasMore || this.messages.length >= this.wanted;
  }

  /** Send one request. Throws ApiError. */
  async step() {
    const page = await this.#read({ cursor: this.cursor, count: this.wanted - this.messages.length });
    this.last = page;
    this.cursor = page.cursor;
    this.messages = [...this.messages, ...page.messages];
    this.scanned += page.scanned;
    this.undecoded += page.undecoded ?? 0;
    this.skipped ||= page.skipped;
    return this;
  }

  /** Send requests until the scan is done, fails or is stopped. */
  async run() {
    this.isRunning = !this.isDone;
    this.error = null;
    this.#onChange(this);
    if (this.#isLooping) return; // The request that was running at the stop has not ended yet.
    this.#isLooping = true;
    while (this.isRunning) {
      try {
        await this.step();
      } catch (error) {
        if (!(error instanceof api.ApiError)) reportError(error);
        this.error = error;
      }
      this.isRunning &&= !this.error && !this.isDone;
      this.#onChange(this);
    }
    this.#isLooping = false;
  }

  stop() {
    this.isRunning = false;
    this.#onChange(this);
  }
}

const hasTotal = (scan) => scan.last.remainingExact !== false;

/** Show how far a scan has come, with a button that stops or continues it. */
export function scanProgress(scan) {
  const total = scan.scanned + scan.last.remaining;
  const searched =
    scan.hasMore && hasTotal(scan)
      ? `${format.number(scan.scanned)} of ${format.count(total, "message")}`
      : format.count(scan.scanned, "message");
  const verb = scan.isRunning ? "Searching" : scan.isDone ? "Searched" : "Stopped after";
  return h(
    "div",
    { class: "row scan-progress" },
    h("span", { class: "muted small" }, `${verb} ${searched}, found ${format.number(scan.messages.length)}.`),
    scanControls(scan, "Search progress"),
  );
}

/** The progress bar of an unfinished scan, and the button that stops or continues it. */
export function scanControls(scan, label) {
  if (scan.isDone) return null;
  const value = scan.scanned / (scan.scanned + scan.last.remaining);
  return [
    hasTotal(scan) && h("progress", { class: "grow", value, "aria-label": label }),
    scan.isRunning
      ? button("Stop", { onclick: () => scan.stop() })
      : button("Continue", { onclick: () => scan.run() }),
  ];
}

/** Explain why results may be missing. */
export const scanWarnings = ({ error, skipped, undecoded, heldBack }, onRepaired) => [
  error && banner({ tone: "danger", text: error.message, actions: repairButtons(error, onRepaired) }),
  heldBack > 0 &&
    banner({
      text: `An open transaction hides up to ${format.count(heldBack, "message")}: its own, and those that were stored after them.`,
      actions: button("View transactions", { href: pageUrl("transactions") }),
    }),
  skipped &&
    banner({
      tone: "warning",
      text: "Some messages may be missing, because they are corrupt or were deleted during the scan.",
      actions: skipCorruptButton(onRepaired),
    }),
  undecoded > 0 &&
    banner({
      tone: "warning",
      text: `Matches may be missing. The search could not decode ${format.count(undecoded, "encrypted, binary, very large or malformed value")}.`,
    }),
];
