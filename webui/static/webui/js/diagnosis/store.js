/** One poll of the selected namespace's diagnosis, which the sidebar and the lists of problems share. */

import { api, config, poll, rootUrl } from "../kit/index.js";

export const MAX_PROBLEMS = 1000;
const TIMEOUT_MS = 6000;
export const DATABASE_OUTAGE =
  "This node cannot write to the database, so it cannot serve clients or check other components. Check the server at DATABASE_URL.";

const listeners = [];
let latest;

/**
 * Call `listener` with each diagnosis, or with null if the request fails.
 * @param {(diagnosis: Api.Diagnosis & {isDatabaseDown?: boolean}) => void} listener
 */
export function watchDiagnosis(listener) {
  if (latest !== undefined) listener(latest);
  listeners.push(listener);
  if (listeners.length === 1) poll({ load, show: publish, onError: () => publish(null) });
}

function publish(diagnosis) {
  latest = diagnosis;
  for (const listener of listeners) listener(diagnosis);
}

async function load() {
  const query = { namespace: config.namespace, limit: MAX_PROBLEMS };
  try {
    return await api.send({ path: "scalable-problems", query, timeoutMs: TIMEOUT_MS });
  } catch (error) {
    if (!(await isDatabaseOutage(error))) throw error;
    const problem = {
      kind: "service",
      severity: "critical",
      summary: "PostgreSQL is down.",
      fix: DATABASE_OUTAGE,
      startedAtMs: latest?.isDatabaseDown ? latest.problems[0].startedAtMs : Date.now(),
      details: { cause: "postgres" },
    };
    const counts = { service: 1 };
    return { status: "critical", stale: true, counts, problems: [problem], total: 1, isDatabaseDown: true };
  }
}

/** The API needs the database, so only the readiness probe can tell that it caused a request's failure. */
export async function isDatabaseOutage(error) {
  if (!error.isTransient) return false;
  try {
    const response = await fetch(rootUrl("readyz"), { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return /^database: (?!ok$)/m.test(await response.text());
  } catch {
    return false;
  }
}
