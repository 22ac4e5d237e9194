/** Ask about a role that may be a slip, or that has more power than its name suggests. */

import { api, can, config } from "../kit/index.js";
import { scopePath } from "./scopes.js";

const USER_PREFIX = "user:";
const MAX_TYPOS = 2;
const MAX_CANDIDATES = 1000;
const MAX_SCOPES = 10;

/** Return the number of letters to add, remove or replace. @param {string} from @param {string} to */
function editDistance(from, to) {
  let row = Array.from({ length: to.length + 1 }, (_, index) => index);
  for (const letter of from.split("")) {
    const next = [row[0] + 1];
    for (let index = 0; index < to.length; index++)
      next.push(Math.min(next[index] + 1, row[index + 1] + 1, row[index] + Number(letter !== to[index])));
    row = next;
  }
  return row[to.length];
}

/**
 * @param {string} role @param {string[]} usernames
 * @param {boolean} isComplete Whether a user that is not among them does not exist.
 * @returns {?string}
 */
function describeSlip(role, usernames, isComplete) {
  if (role.includes(",")) return `“${role}” is one role, not a list.`;
  if (!role.startsWith(USER_PREFIX))
    return usernames.includes(role)
      ? `Did you mean user:${role}? The role ${role} is not that user's.`
      : null;

  const name = role.slice(USER_PREFIX.length);
  if (usernames.includes(name)) return null;

  const distance = (/** @type {string} */ other) => editDistance(name.toLowerCase(), other.toLowerCase());
  const [similar] = usernames
    .filter((other) => distance(other) <= MAX_TYPOS)
    .sort((a, b) => distance(a) - distance(b));
  if (!isComplete) return similar ? `Did you mean user:${similar}?` : null;
  return `There is no user ${name}.${similar ? ` Did you mean user:${similar}?` : ""}`;
}

/** Return the users that a role may stand for, or null if that is unknown. @param {string} role */
async function loadCandidates(role) {
  if (!can("superuser")) return null;

  const searches = role.startsWith(USER_PREFIX) ? [role.slice(USER_PREFIX.length), ""] : [role];
  const loads = searches.map((search) => api.get("users", { search, limit: MAX_CANDIDATES }));
  // The form also works without the question.
  const pages = await Promise.all(loads).catch(() => null);
  return pages?.flatMap((page) => page.users) ?? null;
}

/** The `question` of a field with roles that get permissions. @param {string[]} roles */
export async function questionRoles(roles) {
  const slips = await Promise.all(roles.map(async (role) => findSlip(role, await loadCandidates(role))));
  return slips.filter(Boolean).join(" ") || null;
}

/** The `question` of a field whose role a token or a mapping hands out. @param {string} role */
export async function questionHeldRole(role) {
  const users = await loadCandidates(role);
  const isSuperuser =
    config.superuserRoles.includes(role) || users?.some((user) => user.role === role && user.superuser);
  return isSuperuser
    ? `The role ${role} is a superuser. Whoever has it can read, change and delete everything.`
    : findSlip(role, users);
}

/** Only a superuser may list users. Other administrators know those who have a grant in their scopes. */
async function loadKnownUsernames() {
  const { role, grants } = config.identity;
  const scopes = grants.filter(({ permissions }) => permissions.includes("admin")).slice(0, MAX_SCOPES);
  const loads = scopes.map(({ scope }) => api.get(scopePath(scope, "permissions")).catch(() => ({})));

  const roles = [role, ...(await Promise.all(loads)).flatMap((granted) => Object.keys(granted))];
  return roles
    .filter((known) => known.startsWith(USER_PREFIX))
    .map((known) => known.slice(USER_PREFIX.length));
}

/** @param {string} role @param {?Api.User[]} users */
async function findSlip(role, users) {
  const usernames = users?.map((user) => user.username) ?? (await loadKnownUsernames());
  return describeSlip(role, usernames, users !== null);
}
