/** Mount the segments' graph and table, the segment panel and the load map in their cards. */

import { byId } from "../../kit/index.js";
import { topic } from "../store.js";
import { mountGraph } from "./graph.js";
import { mountHeader } from "./header.js";
import { mountLoadMap } from "./load_map.js";
import { mountLocator } from "./locator.js";
import { mountPanel } from "./panel.js";
import { mountTable } from "./table.js";
import { TopologyView } from "./view.js";

/** @returns {Promise<TopologyView>} */
export async function mountTopology() {
  await topic.ready;
  const view = new TopologyView();
  const graph = mountGraph(byId("graph"), view);
  const locator = mountLocator(byId("locator"), view);
  mountHeader(byId("dag-header"), view, { graph, locator });
  mountTable(byId("segments"), view);
  mountPanel(byId("segment-card"), view);
  mountLoadMap(byId("map-card"), view);

  view.subscribe(() => {
    byId("graph").hidden = byId("segment-card").hidden = view.showsTable;
    byId("segment-table").hidden = !view.showsTable;
  });
  return view;
}
