// One message with its fate, body, properties and trace.

import { body, copyButton } from "../body.js";
import { h } from "../dom.js";
import { field, form } from "../forms.js";
import { asVisitor } from "../login.js";
import { table } from "../table.js";
import { badge, dialog, facts } from "../widgets.js";
import { t, time } from "../words.js";
import { fate } from "./fate.js";

const STEPS = { Pub: t("Sent"), SubBefore: t("Delivered"), SubAfter: t("Handled"), EndTransaction: t("Transaction ended"), Recall: t("Recalled") };
const TRACE_COLUMNS = [
  [t("Time"), (row) => time(row.time_ms)],
  [t("Step"), (row) => STEPS[row.kind]],
  [t("Group"), (row) => row.group],
  [t("Duration"), (row) => row.details.cost_ms && `${row.details.cost_ms} ms`, "number"],
  [t("Outcome"), (row) => row.success != null && (row.success ? badge(t("Succeeded"), "good") : badge(t("Failed"), "bad"))],
];

/** RocketMQ's own properties (MessageConst), and trmq's. A producer cannot set them as its own. */
const SYSTEM =
  /^(KEYS|TAGS|WAIT|DELAY|RETRY_TOPIC|REAL_TOPIC|REAL_QID|TRAN_MSG|PGROUP|M(IN|AX)_OFFSET|ORIGIN_MESSAGE_ID|(MAX_)?RECONSUME_TIMES?|MSG_REGION|MSG_TYPE|TRACE_ON|TRACE_CONTEXT|UNIQ_KEY|CLUSTER|INSTANCE_ID|POP_CK(_OFFSET)?|1ST_POP_TIME|CONSUME_START_TIME|CHECK_IMMUNITY_TIME_IN_SECONDS|TRAN_PREPARED_QUEUE_OFFSET|TRANSACTION_CHECK_TIMES|CORRELATION_ID|REPLY_TO_CLIENT|TTL|DUP_INFO|(TIMER|INNER|TRMQ|DEAD_LETTER|DLQ_ORIGIN|_SYS|_)_.*)$/;

const WAITING_TOPICS = ["SCHEDULE_TOPIC_XXXX", "rmq_sys_wheel_timer", "RMQ_SYS_TRANS_HALF_TOPIC", "TRANS_CHECK_MAX_TIME_TOPIC"];

export const isWaiting = (message) => WAITING_TOPICS.includes(message.topic);
export const opener = (message) => h("button.id", { click: () => show(message) }, message.message_id);
export const place = (message) => t("broker group {broker_name}, queue {queue_id}, offset {queue_offset}", message);

export function show(message) {
  async function trace({ topic }) {
    const records = await asVisitor("trace", { key: message.message_id, topic });
    localStorage.setItem("traceTopic", topic);
    return table(records, TRACE_COLUMNS, t("No trace. Set traceTopicEnable=true on the brokers, and turn on the trace in the clients."));
  }
  const properties = Object.entries(message.properties);
  const [own, system] = [false, true].map((wanted) => properties.filter(([name]) => SYSTEM.test(name) === wanted));
  const value = localStorage.getItem("traceTopic") ?? "RMQ_SYS_TRACE_TOPIC";
  dialog(
    t("Message"),
    facts([
      [t("Message id"), [message.message_id, " ", copyButton(message.message_id)]],
      [t("Offset id"), message.offset_message_id],
      [t("Topic"), isWaiting(message) ? message.properties.REAL_TOPIC : `${message.topic} · ${place(message)}`],
      ...(message.tag ? [[t("Tag"), message.tag]] : []),
      ...(message.keys.length ? [[t("Keys"), message.keys.join(" ")]] : []),
      [t("Sent"), `${time(message.born_ms)} · ${message.born_host}`],
      [t("Stored"), `${time(message.store_ms)} · ${message.store_host}`],
    ]),
    h("h2", t("Where is it?")),
    fate(message),
    body(message),
    own.length > 0 && [h("h2", t("User properties")), facts(own)],
    h("details", h("summary", t("System properties")), facts(system)),
    h("h2", t("Trace")),
    form("form.row", field(t("Trace topic"), { name: "topic", value, required: true }), t("Search"), trace, true),
  );
}
