/** The REST API page, built from the server's OpenAPI document. */

import { bodySchema, requestForm } from "../develop/request_form.js";
import { schemaTree } from "../develop/schemas.js";
import {
  api,
  bindFilters,
  button,
  byId,
  codeSample,
  config,
  emptyState,
  h,
  inlineCode,
  pageUrl,
  params,
  pill,
  poll,
  render,
  rootUrl,
} from "../kit/index.js";

const METHOD_TONES = { GET: "accent", POST: "success", PUT: "warning", PATCH: "warning", DELETE: "danger" };

const methodPill = (method) => pill(method, METHOD_TONES[method]);
const card = (title, ...content) => h("section", { class: "card stack" }, h("h2", {}, title), content);

function listOperations({ paths, tags }) {
  const rank = (operation) => tags.findIndex(({ name }) => name === operation.tags[0]);
  return Object.entries(paths)
    .flatMap(([path, methods]) =>
      Object.entries(methods).map(([method, operation]) => ({
        ...operation,
        path,
        method: method.toUpperCase(),
      })),
    )
    .sort((a, b) => rank(a) - rank(b));
}

/** Drop what most paths share, so that the part that differs fits the list. */
const shortPath = (path) => path.replace("/admin/v2", "…").replace("{tenant}/{namespace}/{topic}", "{topic}");

function link({ operationId: operation, method, path, summary }) {
  function onclick(event) {
    if (event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    params.set({ operation });
    byId("endpoint").focus();
  }
  const href = pageUrl("docs", { namespace: config.namespace, operation });
  return h(
    "a",
    { key: operation, href, onclick, "aria-current": operation === params.get("operation") || null },
    methodPill(method),
    h(
      "span",
      { class: "grow" },
      inlineCode(summary),
      h("code", { class: "muted api-path" }, shortPath(path)),
    ),
  );
}

function index(operations) {
  const words = params.get("search", "").toLowerCase().split(/\s+/);
  const matches = operations.filter(({ method, path, summary, tags, operationId }) =>
    words.every((word) => `${method} ${path} ${summary} ${tags} ${operationId}`.toLowerCase().includes(word)),
  );
  if (matches.length === 0)
    return emptyState({
      icon: "search",
      title: "No endpoints match",
      text: "Search by summary, method or path.",
    });
  return [...Map.groupBy(matches, ({ tags }) => tags[0])].map(([tag, members]) => [
    h("h2", {}, tag),
    members.map(link),
  ]);
}

function introduction({ info, components: { schemas } }, operations) {
  return [
    card(
      `${operations.length} endpoints`,
      h("p", {}, info.description),
      h("p", {}, "Select an endpoint to see its fields and errors, and to try it."),
    ),
    card(
      "Authentication",
      h("p", {}, "Applications send a bearer token. This request shows what a token may do:"),
      codeSample(api.curlCommand({ path: "identity" })),
    ),
    card("Errors", schemaTree("Every error has the type", { $ref: "Error" }, schemas, { open: true })),
  ];
}

function describeResponse([status, response], schemas) {
  if (status < 400) {
    const schema = bodySchema(response);
    return schema
      ? schemaTree(pill(status, "success"), schema, schemas, { open: true })
      : h("p", {}, pill(status, "success"), " No content");
  }
  const errors = response.description.split("\n").map((line) => line.replace(/^\* /, ""));
  return h(
    "details",
    {},
    h("summary", {}, pill(status, "danger"), " ", errors.map((line) => line.split("`")[1]).join(", ")),
    h(
      "ul",
      { class: "schema" },
      errors.map((line) => h("li", {}, inlineCode(line))),
    ),
  );
}

function describe(operation, schemas) {
  const { method, path, summary, description, requestBody, responses } = operation;
  return [
    card(
      inlineCode(summary),
      h("p", {}, methodPill(method), " ", h("code", {}, path)),
      h("p", { class: "muted" }, inlineCode(description)),
      requestBody && schemaTree("Request body:", bodySchema(requestBody), schemas, { open: true }),
    ),
    card(
      "Try it",
      h("p", { class: "muted" }, `Sends a real request as ${config.identity.role}.`),
      requestForm(operation, schemas),
    ),
    card(
      "Responses",
      Object.entries(responses).map((entry) => describeResponse(entry, schemas)),
    ),
  ];
}

function show(specification) {
  loading.stop();
  const operations = listOperations(specification);
  const showIndex = () => render(byId("endpoints"), index(operations));
  function showEndpoint() {
    const operation = operations.find(({ operationId }) => operationId === params.get("operation"));
    byId("endpoint").replaceChildren(
      ...(operation
        ? describe(operation, specification.components.schemas)
        : introduction(specification, operations)),
    );
  }
  params.subscribe(["search", "operation"], showIndex);
  params.subscribe(["operation"], showEndpoint);
  showIndex();
  showEndpoint();
  byId("endpoints").scrollTop =
    /** @type {?HTMLElement} */ (byId("endpoints").querySelector("[aria-current]"))?.offsetTop ?? 0;
}

bindFilters(byId("filters"));
render(
  byId("actions"),
  button("OpenAPI schema", { icon: "download", href: rootUrl("openapi.json"), download: "openapi.json" }),
);
const loading = poll({
  element: byId("reference"),
  load: () => api.send({ base: "", path: /** @type {any} */ ("openapi.json") }),
  show,
});
