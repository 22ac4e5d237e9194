/** The Messages tab. The `view` parameter selects the list or the trace of a key. */

import { button, byId, can, menu, onAction, params, render, segmented, supports } from "../kit/index.js";
import { showSelectedMessage } from "../messages/details.js";
import { openDiscard } from "../messages/discard.js";
import { mountList, reloadList, showNewest, startList, stopList } from "../messages/list.js";
import { isMasked } from "../messages/masked.js";
import { openProduce } from "../messages/produce.js";
import { read } from "../messages/reader.js";
import { findOrigin, openRedrive } from "../messages/redrive.js";
import { watchSealedFilter } from "../messages/sealed_filter.js";
import { mountTrace, startTrace, stopTrace } from "../messages/trace.js";
import { showUnfinished } from "../messages/unfinished_uploads.js";
import { openUpload } from "../messages/upload.js";
import { topic } from "./store.js";

const VIEWS = { list: "Browse", trace: "Trace a key" };
const isTrace = () => supports("trace") && !isMasked() && params.get("view") === "trace";
const reload = () => (isTrace() ? startTrace() : reloadList());

function stop() {
  stopList();
  stopTrace();
}

function showView() {
  stop();
  byId("list-view").hidden = isTrace();
  byId("trace-view").hidden = !isTrace();
  const disabledReason = `Requires the read permission on ${topic.name}.`;
  render(
    byId("message-views"),
    isMasked() && button(VIEWS.trace, { variant: "quiet", needs: "trace", disabledReason }),
    supports("trace") &&
      !isMasked() &&
      segmented({
        label: "View",
        options: VIEWS,
        value: isTrace() ? "trace" : "list",
        // The views share the key, and a cursor is valid only for the key that produced it.
        onchange: (view) => params.set({ view: view === "trace" ? view : null, cursor: null }),
      }),
  );

  if (isTrace()) startTrace();
  else startList();
}

/** On a dead-letter topic, redrive from it. Its newest message tells, whatever the filters are. */
async function redriveAll() {
  const { messages } = await read({ order: "newest", count: 1 }).catch(() => ({ messages: [] }));
  openRedrive(findOrigin(messages), showNewest);
}

const showUploads = () => showUnfinished(byId("unfinished-uploads"), upload);

function upload() {
  openUpload(() => {
    showNewest();
    showUploads();
  });
}

render(
  byId("message-tools"),
  button("Upload file", {
    icon: "upload",
    permission: "produce",
    needs: "produceBatches",
    onclick: upload,
  }),
  menu("Repair", [
    button("Redrive dead letters", {
      permission: can("consume") ? "consume" : "produce",
      needs: "redrive",
      onclick: redriveAll,
    }),
    button("Discard dead letters", {
      permission: "admin",
      needs: "redrive",
      onclick: () => openDiscard(null, showNewest),
    }),
  ]),
);

mountList();
mountTrace();
showView();
showUploads();
watchSealedFilter(byId("list-view"));
params.subscribe(["view"], showView);
showSelectedMessage(reload);
params.subscribe(["message"], () => showSelectedMessage(reload));
if (supports("produce")) onAction("produce", () => openProduce(showNewest));
if (supports("produceBatches")) onAction("upload", upload);
if (supports("redrive"))
  onAction("redrive", () => (params.get("subscription") ? openRedrive(null, showNewest) : redriveAll()));
topic.gone.then(stop);
