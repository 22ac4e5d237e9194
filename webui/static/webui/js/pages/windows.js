/** The scaling windows of the selected namespace, or of all that the user can see. */

import { byId, emptyState, format, render } from "../kit/index.js";
import { showOutages } from "../scaling/outages.js";
import { addWindowButton, mountWindows } from "../scaling/windows.js";

showOutages(byId("outages"), { needsLoad: false });
render(byId("actions"), addWindowButton({ variant: "primary" }));
render(byId("windows-zone"), `Openings are shown in ${format.timeZone()}`);

mountWindows(byId("windows"), () =>
  emptyState({
    icon: "calendar-clock",
    title: "No scaling windows",
    text: "A window raises a topic's minimum segment count for a known peak, such as every morning or one sale.",
  }),
);
