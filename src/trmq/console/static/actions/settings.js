// Creates and changes topics and consumer groups.

import { changeButton, confirmation } from "../confirm.js";
import { h } from "../dom.js";
import { choice, count, countField, field } from "../forms.js";
import { asVisitor } from "../login.js";
import { table } from "../table.js";
import { facts, link, notice } from "../widgets.js";
import { clock, number, t } from "../words.js";

const PERMS = { 6: t("Read and write"), 4: t("Read only"), 2: t("Write only"), 0: t("Neither") };
const TYPES = ["NORMAL", "FIFO", "DELAY", "TRANSACTION", "LITE", "PRIORITY", "MIXED"];
const yesNo = (value) => (value ? t("Yes") : t("No"));
const delays = (seconds) => (seconds == null ? t("Exponential") : seconds.join(", ") || t("The broker's delay levels"));
export const rate = (perSecond) => (perSecond ? t("{count} / s at each broker group", { count: number(perSecond) }) : t("No limit"));
const pause = (untilMs) => (!untilMs ? t("No") : untilMs === Number.MAX_SAFE_INTEGER ? t("Until it is resumed") : t("Until {time}", { time: clock(untilMs) }));
/** By seconds. 0 resumes the group, and -1 pauses it without an end. */
const PAUSES = [[0, t("Resume")], [600, t("For 10 minutes")], [3600, t("For an hour")], [-1, t("Until it is resumed")]];

/** Each setting's title, and its value as text. */
const TOPIC = {
  queues: [t("Queues on each broker group"), number],
  perm: [t("Permission"), (perm) => PERMS[perm]],
  type: [t("Message type"), (type) => type ?? t("Not set")],
  send_rate: [t("Rate limit for sends"), rate],
};
const GROUP = {
  retries: [t("Retries before a dead letter"), number],
  retry_delays: [t("Retry delays in seconds"), delays],
  enabled: [t("May consume"), yesNo],
  orderly: [t("In order (gRPC)"), yesNo],
  broadcast: [t("May broadcast"), yesNo],
  rate: [t("Rate limit"), rate],
  paused_until_ms: [t("Paused"), pause],
};

const described = (kinds, values) => facts(Object.entries(kinds).map(([name, [title, text]]) => [title, text(values[name])]));
export const topicSettings = (values) => described(TOPIC, values);
export const groupSettings = (values) => described(GROUP, values);

/** The settings before and after a change. `before` is null for something new. */
export function comparison(kinds, before, after) {
  const rows = Object.entries(kinds).map(([name, [title, text]]) => ({ title, old: before && text(before[name]), new: text(after[name]) }));
  const columns = [
    [t("Setting"), (row) => row.title],
    before && [t("Now"), (row) => row.old],
    [t("New"), (row) => h(row.old === row.new ? "span.muted" : "b", row.new)],
  ];
  return table(rows, columns);
}

/** `page` is "topic" or "group". */
async function preview(page, kinds, asked) {
  const { before, after, brokers, kept } = await asVisitor(`set-${page}`, asked);
  const values = { name: asked[page], brokers: brokers.join(", ") };
  const shown = [
    notice(before ? t("{name} exists, and will be changed. Broker groups: {brokers}", values) : t("{name} will be created. Broker groups: {brokers}", values), before ? "warn" : "plain"),
    comparison(kinds, before, after),
    kept > 0 && notice(t("The removed queues get no new messages. They stay readable, because they still contain messages: {count}.", { count: number(kept) }), "warn"),
  ];
  async function apply() {
    await asVisitor(`set-${page}`, { ...asked, confirm: true });
    return notice([t("Saved: "), link(page, asked[page])], "good");
  }
  return confirmation(shown, before ? t("Apply the change") : t("Create"), apply);
}

/** An empty field keeps the value of each broker. */
const blank = (name) => (name ? t("Unchanged") : t("Default"));
const nameField = (name) => field(t("Name"), { name: "name", value: name, required: true, readonly: Boolean(name), autofocus: !name });
const rateField = (title, key) => countField(title, key, null, { max: 1e9, placeholder: t("Per second; 0: no limit") });

/** Without a name, for a new topic. */
export function topicButton(name) {
  const fields = () => [
    nameField(name),
    countField(TOPIC.queues[0], "queues", null, { min: 1, max: 1024, placeholder: blank(name) }),
    choice(TOPIC.perm[0], "perm", [["", blank(name)], ...[6, 4, 2].map((perm) => [perm, PERMS[perm]])]),
    choice(TOPIC.type[0], "type", [["", blank(name)], ...TYPES.map((type) => [type, type])]),
    rateField(TOPIC.send_rate[0], "send_rate"),
  ];
  const asked = (values) => ({
    topic: values.name.trim(),
    queues: count(values.queues),
    perm: count(values.perm),
    type: values.type || undefined,
    send_rate: count(values.send_rate),
  });
  const label = name ? t("Change the topic") : t("Create a topic");
  return changeButton(label, label, fields, (values) => preview("topic", TOPIC, asked(values)));
}

function seconds(text) {
  if (!text) return undefined;
  const found = text === "levels" ? [] : text.split(/[\s,，]+/).filter(Boolean).map(Number);
  if (found.some(Number.isNaN)) throw new Error(t("Give the retry delays as seconds, such as 1, 10, 60, or the word levels."));
  return found;
}

/** Without a name, for a new group. */
export function groupButton(name) {
  const switches = ["enabled", "orderly", "broadcast"];
  const fields = () => [
    nameField(name),
    countField(GROUP.retries[0], "retries", null, { placeholder: blank(name) }),
    field(GROUP.retry_delays[0], { name: "retry_delays", placeholder: t("1, 10, 60 or levels") }),
    switches.map((key) => choice(GROUP[key][0], key, [["", blank(name)], [true, t("Yes")], [false, t("No")]])),
    rateField(GROUP.rate[0], "rate"),
    choice(GROUP.paused_until_ms[0], "pause_s", [["", blank(name)], ...PAUSES]),
  ];
  const asked = (values) => ({
    group: values.name.trim(),
    retries: count(values.retries),
    retry_delays: seconds(values.retry_delays.trim()),
    rate: count(values.rate),
    pause_s: count(values.pause_s),
    ...Object.fromEntries(switches.filter((key) => values[key]).map((key) => [key, values[key] === "true"])),
  });
  const label = name ? t("Change the group") : t("Create a group");
  return changeButton(label, label, fields, (values) => preview("group", GROUP, asked(values)));
}
