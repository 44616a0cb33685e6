// The search for messages.

import { h } from "../dom.js";
import { field, form, topicField } from "../forms.js";
import { asVisitor } from "../login.js";
import { card, heading, href, table } from "../widgets.js";
import { t, time } from "../words.js";
import { opener } from "./message.js";

const WAYS = { time: t("By time"), key: t("By key"), id: t("By id") };
const PAGE = 64; // as in messages.py
const COLUMNS = [
  [t("Message id"), opener],
  [t("Stored"), (row) => time(row.store_ms), "whole"],
  [t("Tag"), (row) => row.tag, "clip"],
  [t("Keys"), (row) => row.keys.join(" "), "clip"],
  [t("Body"), (row) => row.body.slice(0, 200), "clip wide"],
];

export function messages({ by = "time", topic = "", text = "", until = "" }) {
  const topicInput = topicField(topic, by !== "id");
  const fields = [
    topicInput,
    by !== "time" && field(by === "key" ? t("Key") : t("Message id"), { name: "text", value: text, required: true }),
    by !== "id" && field(t("Until (optional)"), { name: "until", type: "datetime-local", step: 1, value: until }),
  ];
  const tab = ([way, title]) => {
    const click = () => location.assign(href("messages", { by: way, topic: topicInput[0].control.value }));
    return h("button", { click, "aria-pressed": String(way === by) }, title);
  };

  async function search(values) {
    history.replaceState(null, "", href("messages", { by, ...values }));
    const until_ms = values.until ? new Date(values.until).getTime() + 999 : undefined;
    const rows = await asVisitor("search", { by, topic: values.topic.trim(), text: values.text?.trim(), until_ms });
    const found = rows.length < PAGE ? t("Results") : t("The newest results; set Until for older ones");
    return card(by === "time" ? t("The last messages of each queue") : found, table(rows, COLUMNS));
  }

  return [
    heading(t("Messages"), h("div.tabs", Object.entries(WAYS).map(tab))),
    form("form.card.row", fields, t("Search"), search, by === "time" ? topic : text),
  ];
}
