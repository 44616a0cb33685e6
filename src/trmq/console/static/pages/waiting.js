// A topic's pending timers and open transactions.

import { h } from "../dom.js";
import { asVisitor } from "../login.js";
import { column, dated, numeric, table } from "../table.js";
import { button, dialog, href, load, unknowns } from "../widgets.js";
import { number, t } from "../words.js";

const TITLES = { timers: t("Pending scheduled messages"), transactions: t("Open transactions") };

async function list(topic, kind) {
  const { rows, total, unknown } = await asVisitor("waiting", { topic, kind });
  const open = (text) => h("a.id", { href: href("messages", { by: "id", topic, text }) }, text);
  const columns = [
    column(t("Message id"), "message_id", "name", open),
    dated(kind === "timers" ? t("Due") : t("Begun"), "at_ms"),
    column(t("Broker group"), "broker", "place"),
    column(t("Keys"), "keys", "clip", (keys) => keys.join(" ")).slice(0, 3),
    kind === "timers" ? column(t("Tag"), "tag", "clip") : column(t("Producer group"), "producer_group", "text"),
    kind !== "timers" && numeric(t("Checks"), "checks"),
  ];
  const cut = total > rows.length && h("p.muted", t("The first {shown} of {all}", { shown: number(rows.length), all: number(total) }));
  return [unknowns(unknown), cut, total != null && table(rows, columns)];
}

/** The count, which opens the list. Without a count, the list has what some brokers can tell. */
export function waitingButton(topic, kind, count) {
  function open() {
    const content = h("div.stack");
    dialog(TITLES[kind], content);
    load(content, () => list(topic, kind));
  }
  return count === 0 ? "0" : button(number(count), open, ".link");
}
