/** A topic's overview tab. */

import { mountSummary } from "./summary.js";

mountSummary();
