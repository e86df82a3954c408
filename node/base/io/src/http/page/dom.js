// These functions change only elements whose content differs, so that an update does not disturb the focus, the
// selection or a screen reader.

/** Returns the URL of an API route, without a name and password that the page's own URL may contain. */
export const api = (path) => `${location.origin}${location.pathname}api/v1/${path}`;

/** Returns the element with this id. */
export const byId = (id) => document.getElementById(id);

/** Creates an element with attributes and children. */
export function element(name, attributes = {}, ...children) {
  const node = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  node.append(...children);
  return node;
}

/** Returns the nodes of a text. Lines do not break at the hyphens in names. */
function words(text) {
  return text.split(/(\S+-\S+)/).map((part, index) => (index % 2 ? element("span", { class: "whole" }, part) : part));
}

/** Sets the text of a node, if it differs. */
export function setText(node, text) {
  if (node.textContent !== String(text)) node.replaceChildren(...words(String(text)));
}

/** Sets a text with commands between backticks, if it differs. */
export function setRichText(node, text) {
  const parts = text.split("`");
  if (node.textContent === parts.join("")) return;
  node.replaceChildren(...parts.flatMap((part, index) => (index % 2 ? element("code", {}, part) : words(part))));
}

/** Sets an attribute, if it differs. Removes it if `value` is `undefined`, `null` or `false`. */
export function updateAttribute(node, name, value) {
  if (value === undefined || value === null || value === false) node.removeAttribute(name);
  else if (node.getAttribute(name) !== String(value)) node.setAttribute(name, value);
}

/**
 * Gives `parent` one child for each of `items`, in the same order. `key` returns the unique key of an item, `create`
 * creates its child, and `update` updates the child.
 */
export function list(parent, items, key, create, update) {
  const existing = new Map();
  for (const child of parent.children) existing.set(child.dataset.key, child);
  let cursor = parent.firstElementChild;
  for (const item of items) {
    const itemKey = String(key(item));
    let child = existing.get(itemKey);
    if (child) {
      existing.delete(itemKey);
    } else {
      child = create(item);
      child.dataset.key = itemKey;
    }
    update(child, item);
    if (child === cursor) cursor = cursor.nextElementSibling;
    else parent.insertBefore(child, cursor);
  }
  for (const child of existing.values()) child.remove();
}

/** Creates a row for the table of `rows`, with a cell for each heading. Narrow pages show the heading in the cell. */
export function row(rows) {
  const [, ...headings] = rows.parentElement.tHead.rows[0].cells;
  const cells = headings.map((heading) => element("td", { class: heading.className, "data-heading": heading.textContent }));
  return element("tr", {}, element("th", { scope: "row" }), ...cells);
}

/** Shows a state as a sign and a text, because some users cannot distinguish the colours. */
export function setState(node, kind, text) {
  updateAttribute(node, "data-state", kind);
  setText(node, text);
}
