/** The button that ends a pause of writes, on the topic's page and on the problem of a forgotten pause. */

import { actionDialog, api, button } from "../kit/index.js";
import { showResumePreview } from "../subscriptions/pause_warnings.js";

export const EVERYBODY = "*";

/** @param {string} role */
export const describeWrites = (role) => (role === EVERYBODY ? "Writes" : `Writes of role ${role}`);

/** @param {string} topic @param {string} role */
export function resumeWritesButton(topic, role) {
  /** @param {boolean} [preview] @returns {Api.Request} */
  const request = (preview) => ({
    method: "POST",
    path: api.path("scalable", topic, "resumeWrites"),
    query: { preview },
    body: { roles: [role] },
  });

  const open = () =>
    actionDialog({
      title: "Resume writes",
      submitLabel: "Resume",
      permission: "admin",
      scope: topic,
      description: `${describeWrites(role)} will be stored again, unless another pause applies to them.`,
      request: () => request(),
      preview: async () => showResumePreview(await api.send(request(true))),
      cli: () => ["writes", "resume", topic, "--role", role],
      successMessage: "Resumed the writes.",
    });
  return button("Resume writes…", {
    permission: "admin",
    scope: topic,
    icon: "play",
    variant: "primary",
    onclick: open,
  });
}
