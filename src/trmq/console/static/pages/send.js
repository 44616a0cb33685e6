// Sends a test message.

import { h } from "../dom.js";
import { field, form, topicField } from "../forms.js";
import { asVisitor } from "../login.js";
import { heading, href, notice } from "../widgets.js";
import { t } from "../words.js";
import { place } from "./message.js";

export function send({ topic }) {
  const keys = field(t("Keys"), { name: "keys", placeholder: t("separated by spaces") });
  const fields = [
    h("div.row", topicField(topic, true), field(t("Tag"), { name: "tag" }), keys),
    field(t("Body"), { name: "body", rows: 10, required: true, spellcheck: "false" }, "textarea"),
    h("p.muted", t("The consumers of the topic get this message like any other.")),
  ];
  return [heading(t("Send a message")), h("div.stack.changes", form("form.card.stack", fields, t("Send"), submit))];
}

async function submit(values) {
  const topic = values.topic.trim();
  const sent = await asVisitor("send", { ...values, topic });
  const found = h("a", { href: href("messages", { by: "id", topic, text: sent.message_id }) }, sent.message_id);
  return notice([h("b", sent.status), ` · ${place(sent)} · `, found], sent.status === "SEND_OK" ? "good" : "warn");
}
