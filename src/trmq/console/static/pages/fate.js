// What has become of a message in each group of its topic.

import { h } from "../dom.js";
import { asVisitor } from "../login.js";
import { column, linked, table } from "../table.js";
import { badge, load, unknowns } from "../widgets.js";
import { language, t } from "../words.js";
import { FATES } from "../zh_sentences.js";

const STATES = {
  waiting: [t("Waiting"), "warn"],
  filtered: [t("Filtered"), "plain"],
  in_work: [t("In progress"), "warn"],
  retry: [t("Retry"), "warn"],
  dead: [t("Dead letter"), "bad"],
  passed: [t("Passed"), "good"],
  expired: [t("Expired"), "bad"],
};

/** The server's sentences are English. They quote users' filters and errors, so a backtick in them is no markup. */
const sentence = (one) => (language !== "en" && FATES[one.state]?.(one.values ?? one)) || one.text;
const COLUMNS = [
  linked(t("Consumer group"), "group", "group"),
  column(t("State"), "state", "", (state) => badge(...(STATES[state] ?? [t("Unknown")]))),
  [t("Details"), sentence, "text"],
];

export async function fateOf({ topic, broker_name, queue_id, queue_offset, offset_message_id, message_id }) {
  const { waiting, groups, unknown } = await asVisitor("fate", { topic, broker_name, queue_id, queue_offset, offset_message_id, message_id });
  const found = waiting
    ? h("p.notice.warn", { "data-state": waiting.state }, sentence(waiting))
    : table(groups, COLUMNS, t("No group consumes this topic."), (row) => ({ "data-state": row.state }));
  return [found, unknowns(unknown)];
}

export function fate(message) {
  const element = h("div.stack");
  load(element, () => fateOf(message));
  return element;
}
