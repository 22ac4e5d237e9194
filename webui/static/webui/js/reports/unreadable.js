/** The warning above any result for which Spark could not read all files. */

import { banner, format } from "../kit/index.js";

export const unreadableBanner = (count) =>
  count > 0 &&
  banner({
    tone: "warning",
    title: "This result is incomplete",
    text: `Spark could not read ${format.count(count, "history file")}, so some load may be missing.`,
  });
