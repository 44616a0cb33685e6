// Browses a topic, follows it live, and finds messages by key, id or place.

import { h, patch } from "../dom.js";
import { choice, countField, field, form, moment, timeField, topicField } from "../forms.js";
import { asVisitor } from "../login.js";
import { column, dated, table } from "../table.js";
import { badge, button, card, empty, heading, href, load, notice } from "../widgets.js";
import { number, t } from "../words.js";
import { fateOf } from "./fate.js";
import { isWaiting, opener, show } from "./message.js";

const WAYS = { time: t("By time"), live: t("Live"), key: t("By key"), id: t("By id"), offset: t("By offset") };
const PAGE = 64; // as in fields.py
const TAIL_MS = 1000;
const TAIL_ROWS = 100;
const COLUMNS = [
  column(t("Message id"), "message_id", "name", (_, row) => [opener(row), isWaiting(row) && [" ", badge(t("Scheduled or transactional"), "warn")]]),
  dated(t("Stored"), "store_ms"),
  [t("Queue / offset"), (row) => `${row.broker_name} / ${row.queue_id} / ${row.queue_offset}`, "place", (row) => `${row.broker_name} ${row.queue_id} ${row.queue_offset}`],
  column(t("Tag"), "tag", "clip"),
  [t("Keys"), (row) => row.keys.join(" "), "clip", (row) => row.keys.join(" ")],
  [t("Body"), (row) => row.body.slice(0, 200), "clip wide"],
];

const short = (label) => (label.classList.add("short"), label);

function fieldsOf(by, query) {
  const until = timeField(t("Until (optional)"), "until", query.until);
  const filter = [
    short(choice(t("Filter by"), "kind", [["tag", t("Tag")], ["sql", "SQL92"]], query.kind)),
    field(t("Filter (optional)"), { name: "filter", value: query.filter, placeholder: t("paid || refunded, or cents > 100") }),
  ];
  const text = (label) => field(label, { name: "text", value: query.text, required: true });
  return {
    time: [timeField(t("From (optional)"), "since", query.since), until, filter],
    live: filter,
    key: [text(t("Key")), until],
    id: text(t("Message id")),
    offset: [
      field(t("Broker group"), { name: "broker", value: query.broker, placeholder: t("if there are several") }),
      short(countField(t("Queue"), "queue", query.queue, { required: true })),
      short(countField(t("Offset"), "offset", query.offset, { required: true })),
    ],
  }[by];
}

export function messages(query, signal) {
  const by = Object.hasOwn(WAYS, query.by) ? query.by : "time";
  const topicInput = topicField(query.topic, by !== "id");
  const tab = ([way, title]) => {
    const click = () => location.assign(href("messages", { by: way, topic: topicInput[0].control.value }));
    return h("button", { click, "aria-pressed": String(way === by) }, title);
  };

  function search(values) {
    history.replaceState(null, "", href("messages", { by, ...values }));
    const asked = { topic: values.topic.trim(), until_ms: moment(values.until, 999) };
    if (by !== "time" && by !== "live") return found(by, asked, values);
    Object.assign(asked, { since_ms: moment(values.since), filter: values.filter, sql: values.kind === "sql" });
    return by === "live" ? tail(asked, signal) : pages(asked);
  }

  const complete = { time: query.topic, live: query.topic, offset: query.offset }[by] ?? query.text;
  return [
    heading(t("Messages"), h("div.tabs", Object.entries(WAYS).map(tab))),
    form("form.card.row", [topicInput, fieldsOf(by, query)], by === "live" ? t("Follow") : t("Search"), search, Boolean(complete)),
  ];
}

async function found(by, asked, values) {
  const place = by === "offset" ? [values.broker.trim(), Number(values.queue), Number(values.offset)] : undefined;
  let rows;
  try {
    rows = await asVisitor("search", { by, ...asked, text: values.text?.trim(), place });
  } catch (error) {
    if (!place || error.needsLogin) throw error;
    // The groups' offsets still tell the fate of a message that has expired.
    const [broker_name, queue_id, queue_offset] = place;
    const fate = await fateOf({ topic: asked.topic, broker_name, queue_id, queue_offset }).catch(() => null);
    return [notice(error.message), fate && card(t("Where is it?"), fate)];
  }
  if (by === "offset" && location.hash.startsWith("#messages")) show(rows[0]);
  return card(rows.length < PAGE ? t("Results") : t("The newest results; set Until for older ones"), table(rows, COLUMNS));
}

/** `trail` has the `next` of each page before this one. */
async function pages(asked, trail = []) {
  const { messages: rows, next, scanned, left } = await asVisitor("browse", { ...asked, page: trail.at(-1) });
  const turn = (text, to) => button(text, () => load(element, () => pages(asked, to)));
  const counts = t("Page {page}. Messages scanned for this page: {scanned}. Still to scan: {left}.", { page: trail.length + 1, scanned: number(scanned), left: number(left) });
  const order = asked.since_ms == null ? t("Newest first") : t("Oldest first");
  const element = h(
    "div.stack",
    h("div.row", h("span.muted.grow", counts), trail.length > 0 && turn(t("Previous page"), trail.slice(0, -1)), next && turn(t("Next page"), [...trail, next])),
    card(order, table(rows, COLUMNS, next ? t("Nothing matches on this page. The next page continues the search.") : t("Nothing found."))),
  );
  return element;
}

/** Asks every second for the messages after the last answer, until the page or another search replaces it. */
async function tail(asked, signal) {
  let [rows, passed, paused, problem] = [[], 0, false, null];
  const ends = new Map();
  const element = h("div.stack");

  async function read() {
    const answer = await asVisitor("browse", { ...asked, after: [...ends.values()] });
    if (ends.size) passed += answer.left;
    for (const end of answer.ends) ends.set(`${end[0]} ${end[1]}`, end);
    rows = [...answer.messages, ...rows].slice(0, TAIL_ROWS);
  }

  function draw() {
    const toggle = () => ((paused = !paused), draw());
    const tooFast = passed > 0 && t("Messages came faster than this page shows them. Left out: {count}.", { count: number(passed) });
    const state = paused ? badge(t("Paused")) : badge(t("Following"), "good");
    patch(
      element,
      h("div.row", state, h("span.muted.grow", tooFast), button(paused ? t("Resume") : t("Pause"), toggle)),
      card(t("Newest first"), problem && notice(problem), rows.length ? table(rows, COLUMNS) : empty(t("Waiting for messages…"))),
    );
  }

  async function follow() {
    if (signal.aborted || !element.isConnected) return;
    if (!paused && !document.hidden) {
      problem = await read().then(() => null, (error) => ((paused = Boolean(error.needsLogin)), error.message));
      draw();
    }
    setTimeout(follow, TAIL_MS);
  }

  await read();
  draw();
  setTimeout(follow, TAIL_MS);
  return element;
}
