// Builds and updates elements. No function of the console parses text as HTML.

export const $ = (selector, root = document) => root.querySelector(selector);

// el returns an element. Children are nodes, text, or arrays of these. It omits attributes and children that are false or null.
export function el(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

const present = (value) => value !== false && value !== null && value !== undefined;

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "onclick") element.onclick = value;
    else if (present(value)) element.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity).filter(present)) element.append(child);
  return element;
}

// template returns a copy of a template of index.html.
export function template(id) {
  const content = document.getElementById(id).content.cloneNode(true);
  for (const zone of content.querySelectorAll(".zone")) zone.textContent = Intl.DateTimeFormat().resolvedOptions().timeZone;
  return content;
}

// patch makes the children of parent equal to the given ones. It changes only the differences, so the focus and the selection stay.
export function patch(parent, ...children) {
  patchChildren(parent, el("div", {}, children));
}

// patchChildren pairs children by their attribute data-key, or else by their position.
function patchChildren(parent, model) {
  const identify = (node, i) => node.dataset?.key ?? `${node.nodeName} ${i}`;
  const old = new Map([...parent.childNodes].map((node, i) => [identify(node, i), node]));
  const wanted = [...model.childNodes].map((node, i) => {
    const twin = old.get(identify(node, i));
    return twin ? patchNode(twin, node) : node;
  });

  const kept = new Set(wanted);
  for (const node of [...parent.childNodes]) {
    if (!kept.has(node)) node.remove();
  }
  wanted.forEach((node, i) => {
    // Moving a node drops its focus and its selection, so the nodes before it make room instead.
    while (inUse(node) && parent.childNodes[i] !== node) parent.childNodes[i].remove();
    if (parent.childNodes[i] !== node) parent.insertBefore(node, parent.childNodes[i] ?? null);
  });
}

const inUse = (node) => node.contains(document.activeElement) || node.contains(getSelection().anchorNode);

function patchNode(node, model) {
  if (node instanceof Text) {
    if (node.data !== model.data) node.data = model.data;
    return node;
  }
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  for (const name of node.getAttributeNames()) {
    if (!model.hasAttribute(name)) node.removeAttribute(name);
  }
  node.onclick = model.onclick;
  patchChildren(node, model);
  return node;
}

export const link = (href, ...content) => el("a", { href }, content);
export const quiet = (...content) => el("span", { class: "quiet" }, content);
export const button = (label, onclick, className) => el("button", { type: "button", class: className, onclick }, label);

// pageLink returns a link of a pager. Without an address it is disabled, but keeps the focus.
export function pageLink(label, href) {
  if (!href) return el("a", { role: "link", "aria-disabled": "true", tabindex: -1 }, label);
  return el("a", { href, onclick: () => scrollTo(0, 0) }, label);
}

// facts returns a row of labelled values.
export function facts(values) {
  const pairs = Object.entries(values).map(([label, value]) => el("div", {}, el("dt", {}, label), el("dd", {}, value)));
  return el("dl", { class: "facts" }, pairs);
}

// tabs returns links to the given addresses, by their labels.
export function tabs(addresses, current) {
  const links = Object.entries(addresses).map(([label, href]) => el("a", { href, "aria-current": href === current && "page" }, label));
  return el("nav", { class: "tabs", "aria-label": "Sections" }, links);
}
