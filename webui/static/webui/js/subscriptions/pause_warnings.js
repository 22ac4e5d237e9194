/** Show the warnings in the preview of a pause or a resume. */

import { banner } from "../kit/index.js";

const HARMLESS_WARNINGS = ["local", "longer_pause"];

/** @param {string} code */
export const toneOf = (code) => (HARMLESS_WARNINGS.includes(code) ? "accent" : "warning");

/** @param {{code: string, message: string}[]} warnings */
export const warningBanners = (warnings) =>
  warnings.map(({ code, message }) => banner({ tone: toneOf(code), text: message }));

/** Show the pauses of other people that a resume would end. @param {Api.ResumePreview} preview */
export const showResumePreview = ({ warnings }) => (warnings.length > 0 ? warningBanners(warnings) : null);
