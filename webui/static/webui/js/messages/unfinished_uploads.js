/** Tell the user about their interrupted uploads, which the server remembers. */

import { api, banner, button, can, format, h, render, supports, verbatim } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { visible } from "./values.js";

const MAX_BANNERS = 3;
const DISMISSED_KEY = "dismissedUploads";
const MAX_DISMISSED = 100;

/** @param {Api.UploadPosition} position */
export const describeSent = ({ stored, total }) =>
  `Sent ${format.number(stored)} of ${format.count(total, "message")}.`;

/** A failure gives an empty list. The preview of a file still finds its upload. @returns {Promise<Api.StoredUpload[]>} */
export async function loadUnfinished() {
  if (!can("produce") || !supports("produceBatches")) return [];
  const listed = await api.get(topic.path("uploads")).catch(() => null);
  return listed?.uploads ?? [];
}

/** @param {Api.StoredUpload} upload @param {any} [actions] */
export const unfinishedBanner = (upload, actions) =>
  banner({
    tone: "warning",
    title: [
      "The upload of ",
      verbatim(visible(upload.parameters.fileName || upload.uploadId)),
      " is not finished",
    ],
    text: `${describeSent(upload)} Choose the same file again to send the rest without duplicates.`,
    actions,
  });

/** @returns {string[]} */
const readDismissed = () => JSON.parse(localStorage.getItem(DISMISSED_KEY) ?? "[]");

/** @param {Api.StoredUpload} upload */
const identify = ({ uploadId, startedAtMs, stored }) => `${uploadId} ${startedAtMs} ${stored}`;

/** @param {Api.StoredUpload[]} uploads */
export const selectShown = (uploads) =>
  uploads.filter((upload) => !readDismissed().includes(identify(upload))).slice(0, MAX_BANNERS);

/** @param {HTMLElement} element @param {() => void} onContinue */
export async function showUnfinished(element, onContinue) {
  /** @param {Api.StoredUpload} upload */
  function dismiss(upload) {
    const dismissed = [identify(upload), ...readDismissed()].slice(0, MAX_DISMISSED);
    localStorage.setItem(DISMISSED_KEY, JSON.stringify(dismissed));
    showUnfinished(element, onContinue);
  }

  const banners = selectShown(await loadUnfinished()).map((upload) => {
    const buttons = [
      button("Continue upload", { permission: "produce", onclick: onContinue }),
      button("Dismiss", { variant: "quiet", onclick: () => dismiss(upload) }),
    ];
    return unfinishedBanner(upload, h("div", { class: "row" }, buttons));
  });
  render(element, banners);
}
