/** The editor of the setting `visibleFields`. */

/** @param {string} name @param {?string[]} [entries] @returns {import("../kit/fields.js").Field} */
export const entriesField = (name, entries) => ({
  name,
  label: "Fields",
  type: "textarea",
  rows: 5,
  required: true,
  when: ({ mode }) => mode === "custom",
  value: (entries ?? []).filter((entry) => entry !== "none").join("\n"),
  placeholder: "value.status\nvalue.items.sku\nproperties.region",
  help: "One in each line: key, properties.NAME or value.PATH. A path passes through lists, and must end at a plain value.",
  errorCodes: ["invalid_parameter"],
});
