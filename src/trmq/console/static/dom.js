// Builds and updates elements. A string always becomes a text node, so no data is ever parsed as HTML.

// Control characters but tab and line ends, and the marks that reverse text. They show as escapes, as in the commands.
const ACTIVE = /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]/g;
const inert = (child) => (typeof child === "string" ? child.replace(ACTIVE, (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`) : child);
const nodes = (children) => children.flat(Infinity).filter((child) => child || child === 0).map(inert);

const handlers = new WeakMap();
const dispatch = (event) => handlers.get(event.currentTarget)[event.type]?.(event);

function listen(element, byEvent = {}) {
  handlers.set(element, byEvent);
  for (const name of Object.keys(byEvent)) element.addEventListener(name, dispatch);
}

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") listen(element, { ...handlers.get(element), [name]: value });
    else if (value != null && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  return fill(element, children);
}

/** h("a.button", {href, click}, "text"). The attributes are optional, and a function among them handles an event. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  return build(document.createElement(tag), { class: classes.join(" ") || null, ...attributes }, children);
}

export const svg = (tag, attributes, ...children) => build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

export function fill(parent, ...children) {
  parent.replaceChildren(...nodes(children));
  return parent;
}

/** Like `fill`, but it keeps equal nodes, and with them the focus and selected text. A kept node gets the new event handlers. */
export const patch = (parent, ...children) => patchChildren(parent, h("div", children));

function patchChildren(parent, model) {
  const before = [...parent.childNodes];
  const wanted = [...model.childNodes];
  wanted.forEach((node, index) => {
    const old = before[index];
    if (!old) parent.append(node);
    else if (!old.cloneNode().isEqualNode(node.cloneNode())) old.replaceWith(node);
    else {
      if (handlers.has(old) || handlers.has(node)) listen(old, handlers.get(node));
      patchChildren(old, node);
    }
  });
  for (const old of before.slice(wanted.length)) old.remove();
}
