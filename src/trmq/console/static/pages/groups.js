// The consumer groups by lag, and of one: why it lags, its history, queues, members and settings.

import { resetButton } from "../actions/reset.js";
import { groupButton, groupSettings } from "../actions/settings.js";
import { chart, sparkline } from "../charts.js";
import { h } from "../dom.js";
import { live, liveList } from "../live.js";
import { aged, column, linked, numeric, table } from "../table.js";
import { action, badge, card, figures, heading, href, link, links, notice, unknowns } from "../widgets.js";
import { duration, number, t } from "../words.js";
import { causeBadge, finding, placeHref } from "./findings.js";

const markStuck = (row) => ({ class: row.stuck && "bad" });

export function groupTable(rows, wide = true) {
  const dead = (count, { group }) => h(count ? "a" : "span", { href: count ? href("dead-letters", { name: group }) : null }, number(count));
  const members = (count, row) => (count === 0 ? badge(t("offline"), row.lag ? "warn" : "plain") : number(count));
  const name = (group, row) => h("span.names", link("group", group), row.findings?.slice(0, 1).map(causeBadge));
  const columns = [
    column(t("Consumer group"), "group", "name", name),
    numeric(t("Lag"), "lag"),
    aged(t("Oldest"), "age_ms"),
    wide && column(t("Consumers"), "members", "number", members),
    wide && column(t("Dead letters"), "dead_letters", "number", dead),
    [t("Trend"), (row) => sparkline(row.trend), "trend lag"],
    wide && column(t("Topics"), "topics", "text", (topics) => topics && links("topic", topics.split(", "))),
  ];
  return table(rows, columns, t("No consumer groups."), markStuck);
}

export function groups(_, signal) {
  const stuck = h("input", { type: "checkbox" });
  const select = (data, matches) => data.groups.filter((row) => (row.stuck || !stuck.checked) && matches(`${row.group} ${row.topics ?? ""}`));
  return [heading(t("Consumer groups"), groupButton()), liveList("groups", signal, select, groupTable, h("label", stuck, t("Only stuck groups")))];
}

const nextMessage = (offset, row) => (row.broker_offset > offset ? h("a", { href: placeHref({ ...row, offset }) }, number(offset)) : number(offset));
const QUEUE_COLUMNS = [
  column(t("Topic"), "topic", "name", (topic, row) => h("span.names", link("topic", topic), row.stuck && badge(t("Stuck"), "bad"))),
  [t("Queue"), (row) => `${row.broker} / ${row.queue}`, "place", (row) => `${row.broker} ${row.queue}`],
  numeric(t("Lag"), "lag"),
  aged(t("Oldest"), "age_ms"),
  numeric(t("In flight"), "in_flight"),
  column(t("Consumer offset"), "consumer_offset", "number", nextMessage),
  numeric(t("End offset"), "broker_offset"),
  column(t("Owner"), "owner", "text", (owner) => owner ?? "–"),
];
const MEMBER_COLUMNS = [
  column(t("Client"), "client", "name"),
  column(t("Address"), "address", "whole"),
  column(t("Language"), "language"),
  numeric(t("Queues"), "queues"),
  column(t("Subscriptions"), "subscriptions", "text", (text) => text ?? "–"),
];

/** Stuck queues come first, and retry topics without lag last. */
const rank = (row) => (row.stuck ? 0 : row.topic.startsWith("%RETRY%") && !row.lag ? 2 : 1);

export function group({ name = "" }, signal) {
  let seen = [];
  function draw({ history, queues, members, findings, unknown, lag, age_ms, settings, error }) {
    seen = queues;
    const lagOverTime = history.length > 0 && card(t("Lag over time"), h("div.lag", chart(history)));
    if (error) return [notice(error), lagOverTime];
    return [
      findings.map((one) => finding(name, one)),
      figures([[t("Lag"), number(lag)], [t("Oldest unfinished message"), duration(age_ms)], [t("Consumers"), number(members.length)]]),
      unknowns(unknown),
      card(t("Queues"), table(queues.toSorted((a, b) => rank(a) - rank(b)), QUEUE_COLUMNS, t("The group has not consumed anything."), markStuck)),
      card(t("Consumers"), table(members, MEMBER_COLUMNS, t("No consumer is online."))),
      h("div.halves", lagOverTime, settings && card(t("Settings"), groupSettings(settings))),
    ];
  }
  return [
    heading(name, action(t("Dead letters"), "dead-letters", { name }), resetButton(name, () => seen), groupButton(name)),
    live(`group?name=${encodeURIComponent(name)}`, signal, draw),
  ];
}
