/** Build and update DOM nodes. Strings always become text, so data cannot inject markup. */

/** Elements that show data or code. A browser's translator would rewrite the key "red" as "rot". */
const VERBATIM = "bdi, code, kbd, pre, tbody, textarea, .mono";
const SKIPPED = new Set([null, undefined, false, ""]);

const handlers = new WeakMap();
let lastId = 0;

/** Return an element of the page's template. */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
export const uniqueId = () => `id-${++lastId}`;

/**
 * Create an element, as in `h("a", {href, class: "muted", onclick}, "Text")`.
 * `style` takes an object of CSS properties. `key` identifies the element among its siblings for `render`.
 * Null, undefined and false attributes and children are skipped, and arrays of children are flattened.
 */
export const h = (tag, attributes, ...children) => build(document.createElement(tag), attributes, children);

/** Like `h`, for SVG elements. */
export const svg = (tag, attributes, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** A name or other data of the user's, which the browser must not translate. */
export const verbatim = (...children) => h("span", { translate: "no" }, children);

function build(element, attributes, children) {
  for (const name in attributes) {
    const value = attributes[name];
    if (value === null || value === undefined) continue;
    if (name.startsWith("on")) handlers.set(element, { ...handlers.get(element), [name]: value });
    else if (name === "style") setStyle(element, value);
    else if (name === "key") element.dataset.key = value;
    else if (typeof value === "boolean" && !name.startsWith("aria-")) element.toggleAttribute(name, value);
    else element.setAttribute(name, value);
  }
  if (element.matches(VERBATIM)) element.setAttribute("translate", "no");

  for (const node of toNodes(children)) element.appendChild(node);
  return Object.assign(element, handlers.get(element));
}

function setStyle(element, properties) {
  for (const [name, value] of Object.entries(properties)) element.style.setProperty(name, value);
}

/** This runs for every element, and `flat` and `filter` are slow. */
function toNodes(children, nodes = []) {
  for (const child of children) {
    if (Array.isArray(child)) toNodes(child, nodes);
    else if (child instanceof Node) nodes.push(child);
    else if (!SKIPPED.has(child)) nodes.push(new Text(child));
  }
  return nodes;
}

/**
 * Update an element's content in place, which preserves focus, text selection and scroll positions.
 * Existing nodes are reused, so keep no references to `children`.
 * Mount forms, tables and charts outside such content.
 */
export function render(parent, ...children) {
  const focused = /** @type {?HTMLElement} */ (document.activeElement);
  patchChildren(parent, toNodes(children));
  // Reordering a node removes its focus.
  if (focused !== document.activeElement && focused?.isConnected) focused.focus({ preventScroll: true });
}

function patchChildren(parent, wanted) {
  const identify = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;
  const unused = Map.groupBy(parent.childNodes, identify);
  const nodes = wanted.map((node) => {
    const existing = unused.get(identify(node))?.shift();
    if (existing) patch(existing, node);
    return existing ?? node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function patch(node, wanted) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return;
  }
  if (node.popover && node.matches(":popover-open")) return; // Do not change a menu under the pointer.
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name) && name !== "open") node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) === value) continue;
    if (name === "style")
      node.style.cssText = value; // The CSP forbids setting the attribute.
    else node.setAttribute(name, value);
  }
  if (node instanceof HTMLInputElement) node.checked = wanted.checked;
  for (const name of Object.keys(handlers.get(node) ?? {})) node[name] = null;
  handlers.set(node, handlers.get(wanted));
  Object.assign(node, handlers.get(wanted));
  patchChildren(node, [...wanted.childNodes]);
}
