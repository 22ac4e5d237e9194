/** The dialog in which users change their own password. */

import { actionDialog, api, openDialog } from "../kit/index.js";

/** @returns {Api.Request} */
const request = (body) => ({ method: "POST", path: "identity/password", body });

export function openChangePassword() {
  actionDialog({
    title: "Change password",
    description: "This logs you out everywhere else.",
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
    send: ({ currentPassword, newPassword }) => api.sendAlone(request({ currentPassword, newPassword })),
    cli: () => ["users", "change-password"],
    onSuccess() {
      const dialog = openDialog({ title: "Password changed", content: "Use the new one from now on." });
      // The session has been replaced, which closed the page's sockets.
      dialog.addEventListener("close", () => location.reload());
    },
  });
}
