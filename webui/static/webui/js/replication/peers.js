/** Dialogs that register, change and delete a peer. */

import { actionDialog, api, parseName } from "../kit/index.js";

const PEM_FILES = {
  caCertificate: ["--ca-certificate", "ca.pem"],
  clientCertificate: ["--client-certificate", "client.pem"],
  clientKey: ["--client-key", "client.key"],
};

/** @param {Partial<Api.Peer>} [peer] */
export function openSetPeer(peer = {}) {
  /** @returns {Api.Request} */
  const request = ({ name, ...body }) => ({
    method: "PUT",
    path: api.path("peers", name),
    query: { createOnly: peer.name ? null : true },
    body,
    timeoutMs: 60_000,
  });
  const pem = (name, label, help) => ({
    name,
    label,
    help,
    type: "textarea",
    value: peer[name],
    when: ({ url }) => url?.startsWith("https:"),
  });
  actionDialog({
    title: peer.name ? `Edit ${peer.name}` : "Add peer",
    submitLabel: "Verify and save",
    description:
      "The server stores the token and the key encrypted and never shows them. Enter them again whenever you change a peer.",
    fields: [
      {
        name: "name",
        label: "Name",
        required: true,
        value: peer.name,
        readonly: Boolean(peer.name),
        placeholder: "west",
        parse: parseName,
        errorCodes: ["invalid_name", "already_exists"],
      },
      {
        name: "url",
        label: "URL",
        type: "url",
        required: true,
        value: peer.url,
        placeholder: "https://west.example.com",
      },
      {
        name: "token",
        label: "Token",
        type: "password",
        required: true,
        autocomplete: "new-password",
        parse: (text) => text.trim(),
        help: "Issued by the peer, for a role with the replicate permission.",
      },
      pem("caCertificate", "CA certificate", "Optional, in PEM format. Replaces the system trust store."),
      pem("clientCertificate", "Client certificate", "Only for mutual TLS."),
      pem("clientKey", "Client key", "Only for mutual TLS."),
    ],
    request: (values) => request({ ...values, token: "TOKEN", clientKey: values.clientKey && "KEY" }),
    send: (values) => api.send(request(values)),
    seen: peer,
    cli: (values) => [
      "peers",
      "set",
      values.name,
      values.url,
      ...Object.entries(PEM_FILES).flatMap(([name, option]) => (values[name] ? option : [])),
    ],
    successMessage: "Saved the peer.",
  });
}

/** @param {Api.Peer} peer */
export function openDeletePeer(peer) {
  const { name } = peer;
  actionDialog({
    title: "Delete peer",
    description: `${name} keeps its messages. It can still replicate to this installation until you revoke its token.`,
    confirmText: name,
    fields: [
      {
        name: "force",
        label: "Also remove its rules and release their backlogs",
        type: "checkbox",
        errorCodes: ["peer_in_use"],
      },
    ],
    request: (query) => ({ method: "DELETE", path: api.path("peers", name), query }),
    seen: peer,
    cli: ({ force }) => ["peers", "delete", name, ...(force ? ["--force"] : [])],
    successMessage: `Deleted ${name}.`,
  });
}
