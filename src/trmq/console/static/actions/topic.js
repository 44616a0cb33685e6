// The changes that can lose a topic's messages: its retention, a purge, and its deletion.

import { changeButton, confirmation } from "../confirm.js";
import { h } from "../dom.js";
import { choice, countField, field } from "../forms.js";
import { asVisitor } from "../login.js";
import { facts, notice } from "../widgets.js";
import { inUnits, number, period, t } from "../words.js";
import { comparison } from "./settings.js";

const UNITS = [[86_400, t("days")], [3600, t("hours")], [60, t("minutes")], [1, t("seconds")]];

/** The time that applies: the topic's own, or else that of its brokers, which may differ among them. */
export function keptFor(ownHours, brokersHours) {
  if (ownHours) return period(ownHours);
  if (!brokersHours.length) return t("the broker's default");
  return [...new Set([brokersHours[0], brokersHours.at(-1)])].map(period).join(" – ");
}

function loss({ lost, is_upper_bound, after: { until_read } }) {
  const values = { count: number(lost) };
  if (is_upper_bound) return t("The brokers' retention time will apply, and may be too short for this many messages: {count}. To read that time, you need the permission Get on the cluster.", values);
  return until_read.length
    ? t("Messages that are too old for this rule: {count}. They are lost as soon as these groups have read them.", values)
    : t("Messages that are too old for this rule, and will be lost: {count}. A longer time does not bring them back.", values);
}

export function retentionButton(topic, { keep_hours, until_read, retention_known }, brokersHours) {
  const kinds = {
    keep_hours: [t("Kept for"), (hours) => (hours ? period(hours) : t("As the brokers: {time}", { time: keptFor(null, brokersHours) }))],
    until_read: [t("And until read by"), (groups) => groups.join(", ") || "–"],
  };
  const [count, unit] = keep_hours ? inUnits(keep_hours) : [null, 86_400];
  const fields = () => [
    countField(t("Kept for"), "count", count, { min: 1, placeholder: keep_hours || retention_known ? kinds.keep_hours[1](null) : t("Unchanged") }),
    choice(t("Unit"), "unit", UNITS, unit),
    field(t("And until read by"), { name: "until_read", value: until_read.join(", "), placeholder: t("Consumer groups, with commas") }),
  ];
  async function preview(values) {
    // Apache's brokers know a topic's time, but refuse even an empty list of groups.
    const groups = values.until_read || until_read.length ? values.until_read.replaceAll("，", ",") : undefined;
    // An empty field removes only a time that it has shown.
    const seconds = values.count || keep_hours ? Number(values.count) * Number(values.unit) : undefined;
    if (seconds === undefined && groups === undefined) throw new Error(t("Give a time or a consumer group."));
    const asked = { topic, keep_s: seconds, until_read: groups };
    const answer = await asVisitor("set-retention", asked);
    const { before, after, lost, absent_groups } = answer;
    const shown = [
      comparison(kinds, before, after),
      lost > 0 && notice(loss(answer)),
      absent_groups.map((group) => notice(t("Group {group} does not exist yet. No message expires until that group has read the message.", { group }), "warn")),
      h("p.muted", t("All topics of a broker share one log. So a shorter retention time frees no disk space, and a longer one keeps the files of all topics.")),
    ];
    async function apply() {
      await asVisitor("set-retention", { ...asked, confirm: true });
      return notice(t("The change has been made."), "good");
    }
    return confirmation(shown, t("Apply the change"), apply);
  }
  return changeButton(t("Change the retention"), t("Change the retention of {topic}", { topic }), fields, preview);
}

/** A button for a change without fields. Its preview says what is at stake. `done(answer)` gives the result. */
function losingButton(path, topic, { label, title, warning, confirm, done }) {
  async function preview() {
    const { brokers, messages } = await asVisitor(path, { topic });
    const shown = [facts([[t("Topic"), topic], [t("Broker groups"), brokers.join(", ")], [t("Messages"), number(messages)]]), notice(warning, "warn")];
    return confirmation(shown, confirm, async () => done(await asVisitor(path, { topic, confirm: true })));
  }
  return changeButton(label, title, () => null, preview, { now: true, kind: ".loses" });
}

export const purgeButton = (topic) =>
  losingButton("purge-topic", topic, {
    label: t("Purge the topic"),
    title: t("Purge {topic}", { topic }),
    warning: t("A purge hides all messages that the topic has when you confirm. You cannot undo it. The topic and its consumer groups stay, and no disk space is freed."),
    confirm: t("Purge"),
    done: ({ messages }) => notice(t("The topic is purged. Hidden messages: {count}.", { count: number(messages) }), "good"),
  });

export const deleteButton = (topic) =>
  losingButton("delete-topic", topic, {
    label: t("Delete the topic"),
    title: t("Delete {name}", { name: topic }),
    warning: t("The topic and all its messages will be lost. You cannot undo it."),
    confirm: t("Delete"),
    done: () => location.assign("#topics"),
  });
