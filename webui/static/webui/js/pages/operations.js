/** The operations of all topics that the user can see. */

import { mountOperations } from "../scaling/operations.js";

mountOperations();
