/** Mount the graph, the segment panel and the load map in their cards. */

import { byId, loadingState } from "../../kit/index.js";
import { topic } from "../store.js";
import { mountGraph } from "./graph.js";
import { mountLoadMap } from "./load_map.js";
import { mountPanel } from "./panel.js";
import { TopologyView } from "./view.js";

/** @returns {Promise<TopologyView>} */
export async function mountTopology({ fullSize = false } = {}) {
  const [graph, panel, map] = ["dag-card", "segment-card", "map-card"].map(byId);
  for (const card of [graph, panel, map]) card.replaceChildren(loadingState());
  await topic.ready;
  const view = new TopologyView();
  mountGraph(graph, view, { fullSize });
  mountPanel(panel, view);
  mountLoadMap(map, view);
  return view;
}
