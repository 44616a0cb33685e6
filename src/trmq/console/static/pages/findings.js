// Why a consumer group does not keep up, and what to do.

import { skipButton } from "../actions/reset.js";
import { h } from "../dom.js";
import { badge, href, link, withCode } from "../widgets.js";
import { language, t } from "../words.js";
import { FINDINGS } from "../zh_sentences.js";

const CAUSES = {
  paused: t("Paused"),
  refused: t("Refused"),
  no_member: t("No consumer"),
  different_subscriptions: t("Different subscriptions"),
  dead_lock_holder: t("Lock of a dead consumer"),
  member_stuck: t("A consumer is stuck"),
  queue_without_owner: t("Queue without an owner"),
  retry_storm: t("Many retries"),
  too_slow: t("Too slow"),
  limited: t("Limited"),
  more_members_than_queues: t("Idle consumers"),
};

const title = ({ cause }) => CAUSES[cause] ?? cause;
const tone = ({ stuck, cause }) => (stuck ? "bad" : cause === "limited" ? "plain" : "warn");

/** The server's sentences are English. */
const sentences = (group, one) => (language !== "en" && FINDINGS[one.cause]?.(one.values, group)) || [one.text, one.remedy];

export const causeBadge = (one) => badge(title(one), tone(one));
export const placeHref = ({ topic, broker, queue, offset }) => href("messages", { by: "offset", topic, broker, queue, offset });

export function finding(group, one) {
  const [text, remedy] = sentences(group, one);
  // A member that only commits may never have fetched the oldest message, so a skip could lose a good one.
  const atMessage = one.cause === "member_stuck" && !one.values.only_commits;
  const open = one.message && h("a.button.small", { href: placeHref(one.message) }, atMessage ? t("Open the message that it is stuck at") : t("Open the oldest message"));
  return h(
    `section.finding.${tone(one)}`,
    { "data-cause": one.cause },
    h("h2", title(one), one.stuck && badge(t("Stuck"), "bad")),
    h("p", text),
    h("p", h("b", t("What to do: ")), withCode(remedy)),
    open && h("div.row", open, atMessage && skipButton(group, one.message)),
  );
}

/** For the overview. */
export function stuckGroup({ group, findings }) {
  const one = findings.find(({ stuck }) => stuck);
  return h("p.notice.bad", { "data-cause": one.cause }, h("b", link("group", group), t(" is stuck. ")), sentences(group, one)[0]);
}
