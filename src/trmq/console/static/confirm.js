// A change in two steps: the server says what it would do, and the visitor confirms exactly that.

import { get } from "./api.js";
import { fill, h } from "./dom.js";
import { form } from "./forms.js";
import { button, dialog, load, notice } from "./widgets.js";
import { t } from "./words.js";

/** The preview, and a button that replaces it with the result of `apply()`. */
export function confirmation(preview, label, apply) {
  const element = h("div.stack", preview, h("div.row", button(label, () => load(element, apply), ".primary.danger")));
  return element;
}

/** A button that opens a dialog. `preview(values)` returns a `confirmation`. An edit of the `fields()` withdraws it. */
export function changeButton(label, title, fields, preview, { now = false, kind = "" } = {}) {
  async function open() {
    const { may_change = true } = await get("session").catch(() => ({}));
    const off = t("Changes are switched off, because the brokers have no users. Turn on access control, or start the console with --allow-changes (--console-allow-changes).");
    dialog(title, may_change ? steps(fields(), preview, now) : notice(off, "warn")).classList.add("medium");
  }
  return button(label, open, `.changes${kind}`);
}

function steps(fields, preview, now) {
  let edits = 0;
  async function unlessEdited(values) {
    const before = edits;
    const shown = await preview(values);
    return before === edits && shown;
  }
  const [element, result] = form("form.row", fields, t("Preview"), unlessEdited, now);
  element.hidden = !fields;
  element.addEventListener("input", () => {
    edits += 1;
    fill(result);
  });
  return [element, result];
}
