// The topics with their numbers, and the settings, queues and waiting messages of one.

import { topicButton, topicSettings } from "../actions/settings.js";
import { deleteButton, keptFor, purgeButton, retentionButton } from "../actions/topic.js";
import { h } from "../dom.js";
import { live, liveList } from "../live.js";
import { column, dated, linked, numeric, table } from "../table.js";
import { action, badge, card, facts, figures, heading, href, links, notice, unknowns } from "../widgets.js";
import { bytes, number, t } from "../words.js";
import { waitingButton } from "./waiting.js";

const GROUPS_SHOWN = 3;
const size = (row) => (row.bytes_estimated ? "≈" : "") + bytes(row.bytes);
const kept = (row, hours) => (row.retention_known ? keptFor(row.keep_hours, hours) : t("Not known"));

function someGroups(names, { topic }) {
  if (!names) return "–";
  const more = names.length - GROUPS_SHOWN;
  return names.length > 0 && [links("group", names.slice(0, GROUPS_SHOWN)), more > 0 && h("a", { href: href("topic", { name: topic }) }, `+${number(more)}`)];
}

function holding({ broker, group, bytes: count, remedy }) {
  const values = { broker, group, size: bytes(count), remedy };
  return group
    ? t("{broker} keeps {size} of its log until group {group} has read this topic: {remedy}.", values)
    : t("{broker} keeps {size} of its log for this topic: {remedy}.", values);
}

const holds = (row) => row.held?.length > 0 && h("span", { title: row.held.map(holding).join("\n") }, badge(t("fills the disk"), "warn"));

export function topics(_, signal) {
  const system = h("input", { type: "checkbox" });
  const select = ({ topics, brokers_hours }, matches) =>
    topics.filter((row) => (system.checked || !row.system) && matches(row.topic)).map((row) => ({ ...row, brokers_hours }));
  const columns = [
    linked(t("Topic"), "topic", "topic"),
    numeric(t("Messages"), "messages"),
    column(t("Size"), "bytes", "number", (_, row) => size(row)),
    numeric(t("In / s"), "in_per_s"),
    numeric(t("Bytes in / s"), "bytes_in_per_s", bytes),
    numeric(t("Out / s"), "out_per_s"),
    numeric(t("Scheduled messages"), "timers"),
    numeric(t("Transactions"), "transactions"),
    [t("Kept for"), (row) => [h(row.keep_hours ? "span" : "span.muted", kept(row, row.brokers_hours)), holds(row)], "text", (row) => row.keep_hours ?? row.brokers_hours[0]],
    [t("Consumer groups"), (row) => someGroups(row.groups, row), "text", (row) => row.groups?.length],
  ];
  const list = liveList("topics", signal, select, (rows) => table(rows, columns), h("label", system, t("System topics")));
  return [heading(t("Topics"), topicButton()), list];
}

function retentionFacts(numbers, hours) {
  const time = [t("Kept for"), kept(numbers, hours)];
  if (!numbers.retention_known) return [time, [t("The brokers' retention time (fileReservedTime)"), hours.length ? keptFor(null, hours) : "–"]];
  return [
    time,
    [t("And until read by"), numbers.until_read.length ? links("group", numbers.until_read) : "–"],
    [t("The time is set by"), numbers.keep_hours ? t("the topic") : t("the brokers (fileReservedTime)")],
  ];
}

export function topic({ name = "" }, signal) {
  const columns = [
    column(t("Broker group"), "broker", "name"),
    numeric(t("Queue"), "queue"),
    numeric(t("First offset"), "min"),
    numeric(t("End offset"), "max"),
    numeric(t("Messages"), "messages"),
    dated(t("Newest message"), "last_ms"),
  ];
  const send = h("a.button.changes", { href: href("send", { topic: name }) }, t("Send a message"));
  const retention = (numbers, hours, mayDelete) =>
    card(
      t("Retention"),
      facts(retentionFacts(numbers, hours)),
      mayDelete
        ? h("div.row.buttons.changes", retentionButton(name, numbers, hours), purgeButton(name), deleteButton(name))
        : h("p.muted.changes", t("To change the retention, or to purge or delete the topic, turn on authentication and authorization on every broker, or start the console with --allow-deletions (--console-allow-deletions).")),
    );
  return [
    heading(name, action(t("Messages"), "messages", { topic: name }), send, topicButton(name)),
    live(`topic?name=${encodeURIComponent(name)}`, signal, ({ queues, groups, numbers, settings, brokers_hours, may_delete }) => [
      figures([
        [t("Messages"), number(numbers.messages)],
        [t("Size"), size(numbers)],
        [t("In / s"), number(numbers.in_per_s)],
        [t("Bytes in / s"), bytes(numbers.bytes_in_per_s)],
        [t("Out / s"), number(numbers.out_per_s)],
        [t("Pending scheduled messages"), waitingButton(name, "timers", numbers.timers)],
        [t("Open transactions"), waitingButton(name, "transactions", numbers.transactions)],
        [t("Kept for"), kept(numbers, brokers_hours)],
      ]),
      numbers.held.map((one) => notice(holding(one), "warn")),
      unknowns(numbers.unknown),
      card(t("Consumer groups"), groups.length ? links("group", groups) : h("p.muted", t("No consumer groups."))),
      h("div.halves", settings && card(t("Settings"), topicSettings(settings)), retention(numbers, brokers_hours, may_delete)),
      card(t("Queues"), table(queues, columns)),
    ]),
  ];
}
