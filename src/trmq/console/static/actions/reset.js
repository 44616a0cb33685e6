// Moves a group's offsets in a topic, or past the one message that it is stuck at.

import { changeButton, confirmation } from "../confirm.js";
import { h } from "../dom.js";
import { choice, countField, field, moment, timeField } from "../forms.js";
import { asVisitor } from "../login.js";
import { numeric, table } from "../table.js";
import { notice } from "../widgets.js";
import { number, t } from "../words.js";

const TARGETS = [
  ["latest", t("The end: skip all waiting messages")],
  ["earliest", t("The beginning: repeat all")],
  ["time", t("A time")],
  ["offset", t("An offset in one queue")],
];
const COLUMNS = [
  [t("Queue"), (row) => `${row.broker} / ${row.queue}`, "name", (row) => `${row.broker} ${row.queue}`],
  numeric(t("Offset now"), "current"),
  numeric(t("New offset"), "target"),
  numeric(t("Skipped"), "skipped"),
  numeric(t("Repeated"), "repeated"),
];
const totals = ({ skipped, repeated }) => ({ skipped: number(skipped), repeated: number(repeated) });

async function preview(asked) {
  const planned = await asVisitor("reset", asked);
  async function apply() {
    const done = await asVisitor("reset", { group: asked.group, topic: asked.topic, moves: planned.moves, confirm: true });
    return notice(t("The offsets are moved. Skipped: {skipped}. Repeated: {repeated}.", totals(done)), "good");
  }
  const shown = [
    notice(t("Messages that the group will skip: {skipped}. Messages that it will get again: {repeated}.", totals(planned)), "warn"),
    planned.fetched > 0 && notice(t("Later messages that consumers have fetched, and may have finished, are delivered again too: {count}.", { count: number(planned.fetched) }), "warn"),
    table(planned.moves, COLUMNS),
    h("p.muted", t("The counts include messages that the group's filter leaves out. Retries that are already scheduled still come.")),
  ];
  return confirmation(shown, t("Move the offsets"), apply);
}

/** `queues()` are the group's queues as the page last saw them. */
export function resetButton(group, queues) {
  function fields() {
    const topics = [...new Set(queues().map((row) => row.topic))].sort((a, b) => a.startsWith("%") - b.startsWith("%"));
    const only = {
      time: [timeField(t("Time"), "time")],
      offset: [field(t("Broker group"), { name: "broker", value: queues()[0]?.broker }), countField(t("Queue"), "queue", 0), countField(t("Offset"), "offset")],
    };
    function show(to) {
      for (const [name, labels] of Object.entries(only)) {
        for (const label of labels) [label.hidden, label.lastChild.required] = [name !== to, name === to];
      }
    }
    show();
    return [
      field(t("Topic"), { name: "topic", list: "group-topics", value: topics[0], required: true }),
      h("datalist", { id: "group-topics" }, topics.map((value) => h("option", { value }))),
      choice(t("Move to"), "to", TARGETS, "latest", { change: (event) => show(event.target.value) }),
      Object.values(only),
    ];
  }
  const asked = ({ topic, to, time, broker, queue, offset }) => {
    const place = to === "offset" ? [broker.trim(), Number(queue), Number(offset)] : undefined;
    return { group, topic: topic.trim(), to, time_ms: moment(time), place };
  };
  return changeButton(t("Reset offsets"), t("Reset the offsets of {group}", { group }), fields, (values) => preview(asked(values)));
}

export function skipButton(group, { topic, broker, queue, offset }) {
  const asked = { group, topic, to: "offset", place: [broker, queue, offset + 1] };
  const title = t("Skip a message of {topic} for {group}", { topic, group });
  return changeButton(t("Skip this message"), title, () => null, () => preview(asked), { now: true, kind: ".small" });
}
