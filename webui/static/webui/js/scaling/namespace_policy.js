/** The policy form for a namespace. */

import { api } from "../kit/index.js";
import { mountPolicyForm } from "./policy_form.js";

export function mountNamespacePolicy(element, name) {
  const path = api.path("namespaces", name, "scalableTopicAutoScalePolicy");
  const preview = async (body) => ({
    policy: await api.send({ method: "POST", path: `${path}/preview`, body }),
  });
  return mountPolicyForm(element, { name, path, preview });
}
