/** A topic's topology tab. */

import { byId } from "../kit/index.js";
import { mountTopology } from "./dag/index.js";
import { mountLocator } from "./dag/locator.js";

mountTopology({ fullSize: true }).then((view) => mountLocator(byId("locator"), view));
