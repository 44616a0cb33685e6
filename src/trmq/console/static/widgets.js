// The building blocks of the pages.

import { fill, h } from "./dom.js";
import { t } from "./words.js";

export const href = (page, query = {}) => `#${page}?${new URLSearchParams(query)}`;
export const link = (page, name) => h("a", { href: href(page, { name }) }, name);
export const links = (page, names) => h("span.names", names.map((name) => link(page, name)));
export const action = (text, page, query) => h("a.button", { href: href(page, query) }, text);
export const heading = (title, ...more) => h("header.row", h("h1", title), more);
export const card = (title, ...content) => h("section.card", h("h2", title), content);
export const badge = (text, tone = "plain") => h(`span.badge.${tone}`, text);
export const notice = (text, tone = "bad") => h(`p.notice.${tone}`, { role: tone === "bad" ? "alert" : "status" }, text);
export const empty = (text) => h("p.empty", text);
export const facts = (pairs) => h("dl", pairs.map(([name, value]) => [h("dt", name), h("dd", value)]));
/** A sentence of the server, with its `commands` set apart. */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));
export const button = (text, click, kind = "") => h(`button${kind}`, { type: "button", click }, text);
export const figures = (pairs) => h("section.card.figures", pairs.map(([name, value]) => h("div", h("span.muted", name), h("strong", value))));

/** What the brokers cannot tell, as the server's sentences. */
export const unknowns = (sentences = []) => sentences.map((text) => h("p.notice.plain.unknown", h("b", t("Not known: ")), text));

export function dialog(title, ...content) {
  const close = h("button", { click: () => element.close() }, t("Close"));
  const body = h("div.stack", h("header.row", h("h1", title), close), content);
  const element = h("dialog", { "aria-label": title, close: () => element.remove() }, body);
  document.body.append(element);
  element.showModal();
  return element;
}

/** Fills the element with the result of `work`, or with its error. */
export async function load(element, work) {
  fill(element, empty(t("Loading…")));
  try {
    fill(element, await work());
  } catch (error) {
    fill(element, notice(error.message));
  }
}
