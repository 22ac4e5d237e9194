/** Polls of the selected namespace's diagnosis: a small one that all pages share, and one for lists. */

import { api, config, format, poll, rootUrl } from "../kit/index.js";

export const MAX_PROBLEMS = 1000;
const TIMEOUT_MS = 6000;
/** The server diagnoses the topics this often. */
const SHARED_INTERVAL_MS = 10_000;
export const DATABASE_OUTAGE =
  "This node cannot write to the database, so it cannot serve clients or check other components. Check the server at DATABASE_URL.";

const listeners = [];
let latest;
let databaseDownAtMs = null;

/**
 * Call `listener` with each diagnosis, or with null if the request fails. It counts all problems, but lists
 * only those of services.
 * @param {(diagnosis: Api.Diagnosis) => void} listener
 */
export function watchDiagnosis(listener) {
  if (latest !== undefined) listener(latest);
  listeners.push(listener);
  if (listeners.length === 1)
    poll({
      load: () => load({ kind: "service" }),
      show: publish,
      onError: () => publish(null),
      intervalMs: SHARED_INTERVAL_MS,
    });
}

function publish(diagnosis) {
  latest = diagnosis;
  for (const listener of listeners) listener(diagnosis);
}

/**
 * Like `watchDiagnosis`, with the most urgent problems that match the server's filters.
 * @param {(diagnosis: Api.Diagnosis) => void} show
 * @param {{filters?: () => Api.Query<"scalable-problems">, dependsOn?: string[]}} options
 */
export function watchProblems(show, { filters = () => ({}), dependsOn } = {}) {
  const loadMatches = () => load({ ...filters(), limit: MAX_PROBLEMS });
  poll({ load: loadMatches, show, onError: () => show(null), dependsOn });
}

/**
 * Say what the limit has left out, if anything.
 * @param {Api.Diagnosis|Api.EndedProblemPage} page
 */
export const describeOmitted = ({ problems, nextOffset, total }) =>
  Boolean(nextOffset) &&
  `This list covers ${format.number(problems.length)} of ${format.count(total, "problem")}, and leaves out older or less urgent ones.`;

/** @param {Api.Query<"scalable-problems">} filters */
async function load(filters) {
  const query = { namespace: config.namespace, ...filters };
  try {
    const diagnosis = await api.send({ path: "scalable-problems", query, timeoutMs: TIMEOUT_MS });
    databaseDownAtMs = null;
    return diagnosis;
  } catch (error) {
    if (!(await isDatabaseOutage(error))) throw error;
    databaseDownAtMs ??= Date.now();
    return describeDatabaseOutage();
  }
}

/** @returns {any} */
function describeDatabaseOutage() {
  const problem = {
    kind: "service",
    severity: "critical",
    summary: "PostgreSQL is down.",
    fix: DATABASE_OUTAGE,
    startedAtMs: databaseDownAtMs,
    details: { cause: "postgres" },
  };
  return {
    status: "critical",
    stale: true,
    counts: { service: 1 },
    unsilencedGroups: { critical: 1, warning: 0 },
    problems: [problem],
    total: 1,
  };
}

/** The API needs the database, so only the readiness probe can tell that it caused a request's failure. */
export async function isDatabaseOutage(error) {
  if (!error.isTransient) return false;
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const response = await fetch(rootUrl("readyz"), { redirect: "manual", signal });
    return /^database: (?!ok$)/m.test(await response.text());
  } catch {
    return false;
  }
}
