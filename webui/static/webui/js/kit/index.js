/** The public interface of the kit. Pages import from this module. */

export * from "./annotations.js";
export * as api from "./api.js";
export * from "./charts.js";
export * from "./components.js";
export * from "./concurrency.js";
export * from "./csv.js";
export * from "./dom.js";
export * from "./edits.js";
export * as format from "./format.js";
export * from "./forms.js";
export * from "./highlight.js";
export * from "./live.js";
export * from "./session.js";
export * from "./table.js";
export * from "./time_range.js";
export * from "./url.js";
