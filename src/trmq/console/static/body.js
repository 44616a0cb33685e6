// A message's body: JSON is indented and coloured, and any text can be copied.

import { fill, h } from "./dom.js";
import { button, notice } from "./widgets.js";
import { bytes, t } from "./words.js";

const TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
const DEPTH_MAX = 24;

function isJson(text) {
  try {
    return /^\s*[{[]/.test(text) && Boolean(JSON.parse(text));
  } catch {
    return false;
  }
}

/** It only moves the tokens. JSON.stringify would round a 64-bit id, and drop a repeated key. */
function formatted(text) {
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  return text.match(TOKEN).map((token, index, tokens) => {
    if (token === "{" || token === "[") return depth++, token + line();
    if (token === "}" || token === "]") return depth--, line() + token;
    if (token === ",") return token + line();
    if (token === ":") return ": ";
    return h(tokens[index + 1] === ":" ? "span.json-key" : token[0] === '"' ? "span.json-text" : "span.json-value", token);
  });
}

/** A page that is served by plain HTTP from another machine has no navigator.clipboard. */
async function copy(text, beside) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const area = h("textarea");
  area.value = text;
  beside.after(area);
  area.select();
  const copied = document.execCommand("copy");
  area.remove();
  if (!copied) throw new Error("refused");
}

export function copyButton(text) {
  const tell = (result) => () => fill(element, result);
  const element = button(t("Copy"), () => copy(text, element).then(tell(t("Copied")), tell(t("The browser refuses to copy"))), ".small");
  return element;
}

export function body(message) {
  const title = [t("Body"), h("span.muted.grow", bytes(message.size))];
  if (message.error) return [h("h2", title), notice(message.error)];
  const json = isJson(message.body);
  const text = h("pre", json ? formatted(message.body) : message.body);
  const raw = h("input", { type: "checkbox", change: () => fill(text, raw.checked ? message.body : formatted(message.body)) });
  return [
    h("h2", title, json && h("label.muted", raw, t("As sent")), copyButton(message.body)),
    text,
    message.cut && notice(t("This is only the beginning. `trmq message get` prints the whole body."), "warn"),
  ];
}
