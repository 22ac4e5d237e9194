/**
 * Save only what the user has edited, because someone else may have changed the rest.
 * `shown` is what the form started with, `edited` is what it holds now, and `latest` is what the server has.
 */

const comparable = (value) => JSON.stringify(Array.isArray(value) ? value.toSorted() : value);

/** Return the fields that differ, for an endpoint that keeps omitted fields. Arrays count as sets. */
export const editedFields = (shown, edited) =>
  Object.fromEntries(
    Object.entries(edited).filter(([name, value]) => comparable(value) !== comparable(shown[name])),
  );

/** Apply the user's additions and removals to the latest list. */
export function mergeItems(shown, edited, latest) {
  const kept = latest.filter((item) => edited.includes(item) || !shown.includes(item));
  return [...new Set([...kept, ...edited.filter((item) => !shown.includes(item))])];
}
