/** The server says what the user may do with a subscription. These disable the other controls. */

/**
 * @typedef {Api.RefusedActions["actions"][number]} Action
 * @typedef {Pick<Api.SubscriptionSummary, "refusedActions">} Refusable
 */

/**
 * Return why the user cannot take an action on a subscription, or null.
 * @param {?Refusable|undefined} subscription @param {Action} action
 */
export const refusal = (subscription, action) =>
  subscription?.refusedActions?.find(({ actions }) => actions.includes(action))?.reason ?? null;
