/** The modes of an attached Pulsar topic. */

export const MODES = { observe: "Observe", advise: "Advise", manage: "Manage" };

export const MODE_FIELD = {
  name: "mode",
  label: "Mode",
  type: "select",
  options: MODES,
  help: "Observe leaves the scaling to Pulsar. Advise also shows what this server's policy would do. Manage turns Pulsar's autoscaler off, and splits and merges from here. It needs Pulsar 5.0.2 and a retention.",
};
