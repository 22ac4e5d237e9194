/** A topic's overview tab. */

import { byId } from "../kit/index.js";
import { mountActivityCard } from "./activity_card.js";
import { mountTopology } from "./dag/index.js";
import { mountSummary } from "./summary.js";

mountSummary(mountTopology());
mountActivityCard(byId("activity-card"));
