// The groups with dead letters, and the dead letters of one, to read and to resend.

import { confirmation } from "../confirm.js";
import { fill, h } from "../dom.js";
import { field, form } from "../forms.js";
import { live } from "../live.js";
import { asVisitor } from "../login.js";
import { column, dated, linked, numeric, table } from "../table.js";
import { action, badge, heading, href, load, notice } from "../widgets.js";
import { number, t } from "../words.js";
import { opener } from "./message.js";

const OUTCOMES = {
  resent: [t("Resent"), "good"],
  "already resent": [t("Already resent"), "plain"],
  failed: [t("Failed"), "bad"],
  unknown: [t("Unknown"), "warn"],
};

const place = ({ offset_message_id, broker_name, queue_id, queue_offset }) => ({ offset_message_id, broker_name, queue_id, queue_offset });

export function deadLetters({ name, before = "null" }, signal) {
  if (!name) return [heading(t("Dead letters")), choice(signal)];
  const content = h("div.stack");
  load(content, async () => list(name, await asVisitor("dead-letters", { group: name, before: JSON.parse(before) })));
  return [heading(t("Dead letters of {name}", { name })), content];
}

function choice(signal) {
  const columns = [linked(t("Consumer group"), "group", "dead-letters"), numeric(t("Dead letters"), "dead_letters")];
  const open = (values) => location.assign(href("dead-letters", values));
  return [
    form("form.card.row", field(t("Consumer group"), { name: "name", required: true }), t("Search"), open),
    live("groups", signal, ({ groups }) => h("section.card", table(groups.filter((row) => row.dead_letters), columns, t("No dead letters.")))),
  ];
}

function list(group, { letters, next, error }) {
  const rows = letters.map((letter) => ({ ...letter, box: h("input.changes", { type: "checkbox", "aria-label": t("Select") }), outcome: h("div") }));
  const change = (event) => rows.forEach((row) => (row.box.checked = event.target.checked));
  const columns = [
    [h("input.changes", { type: "checkbox", "aria-label": t("Select all"), change }), (row) => row.box],
    column(t("Message id"), "message_id", "name", (_, row) => [opener(row), row.outcome]),
    dated(t("Stored"), "store_ms"),
    column(t("Topic"), "origin_topic", "clip"),
    column(t("Reason"), "reason", "text"),
    [t("Body"), (row) => row.body.slice(0, 200), "clip body"],
  ];
  const ask = (path, chosen, to_origin) => asVisitor(path, { group, letters: chosen.map(place), to_origin });
  const mark = (row, { outcome, detail }) => fill(row.outcome, badge(...OUTCOMES[outcome]), " ", detail);

  /** The brokers' key index knows the copies, whoever made them. Without the right to ask it, no row is marked. */
  async function markResent() {
    const found = await ask("resend-preview", rows, true).catch(() => ({}));
    for (const row of rows) {
      if (found[row.offset_message_id]?.outcome === "already resent" && !row.outcome.hasChildNodes()) mark(row, { outcome: "resent" });
    }
  }

  async function resend(chosen, toOrigin) {
    const done = await ask("resend", chosen, toOrigin);
    for (const row of chosen) mark(row, done[row.offset_message_id]);
    return h("p.muted", t("A resent dead letter stays in this list until it expires."));
  }

  async function preview({ origin }) {
    const [chosen, toOrigin] = [rows.filter((row) => row.box.checked), Boolean(origin)];
    if (!chosen.length) return notice(t("Select the dead letters first."), "warn");
    const found = await ask("resend-preview", chosen, toOrigin);
    const ready = chosen.filter((row) => found[row.offset_message_id].outcome === "would resend");
    for (const row of chosen) if (!ready.includes(row)) mark(row, found[row.offset_message_id]);
    if (!ready.length) return notice(t("None of them can be resent. Each row says why."), "warn");
    const values = { count: number(ready.length), group };
    const text = toOrigin ? t("Dead letters that every group of their topic will get: {count}.", values) : t("Dead letters that {group} will get again: {count}.", values);
    return confirmation(notice(text, "warn"), t("Resend"), () => resend(ready, toOrigin));
  }

  if (rows.length) markResent();
  const origin = h("label.grow", h("input", { type: "checkbox", name: "origin" }), t("To the original topic, where every group gets them"));
  const [request, result] = form("form.card.row", origin, t("Resend selected"), preview);
  const withdraw = () => result.querySelector(".danger") && fill(result);
  const resending = h("div.stack.changes", { change: withdraw }, request, result);
  return [
    error && notice(error),
    rows.length > 0 && resending,
    h("section.card", { change: withdraw }, table(rows, columns, t("No dead letters."))),
    next && h("div.row", action(t("Next page"), "dead-letters", { name: group, before: JSON.stringify(next) })),
  ];
}
