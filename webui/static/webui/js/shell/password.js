/** The dialog in which users change their own password. */

import { actionDialog, api, pageUrl } from "../kit/index.js";

const request = (body) => ({ method: "POST", path: "identity/password", body });

export function openChangePassword() {
  actionDialog({
    title: "Change password",
    description: "You then log in again with the new password. Your other logins end too.",
    fields: [
      {
        name: "currentPassword",
        label: "Current password",
        type: "password",
        required: true,
        autocomplete: "current-password",
        errorCodes: ["wrong_password"],
      },
      {
        name: "newPassword",
        label: "New password",
        type: "password",
        required: true,
        autocomplete: "new-password",
        help: "At least 12 characters.",
        errorCodes: ["weak_password"],
      },
      {
        name: "repeated",
        label: "Repeat the new password",
        type: "password",
        required: true,
        autocomplete: "new-password",
        parse(text, { newPassword }) {
          if (text !== newPassword) throw new Error("The passwords differ.");
        },
      },
    ],
    request: () => request({ currentPassword: "CURRENT", newPassword: "NEW" }),
    send: ({ currentPassword, newPassword }) => api.send(request({ currentPassword, newPassword })),
    cli: () => ["users", "change-password"],
    // The page's sockets and pending requests use the old session, which has ended.
    onSuccess: () => location.assign(pageUrl("login", { next: location.pathname + location.search })),
  });
}
