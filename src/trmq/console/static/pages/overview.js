// The first page: is the cluster healthy, which group lags, and what has happened?

import { sparkline } from "../charts.js";
import { h } from "../dom.js";
import { live, staleness } from "../live.js";
import { badge, card, heading, notice, unknowns } from "../widgets.js";
import { clock, number, t } from "../words.js";
import { brokerGroup, isDenied, isHealthy } from "./broker_group.js";
import { stuckGroup } from "./findings.js";
import { groupTable } from "./groups.js";
import { eventList } from "./timeline.js";

export const overview = (_, signal) => live("overview", signal, draw);

function draw(data) {
  const servers = Object.entries(data.name_servers);
  const silent = servers.filter(([, error]) => error);
  const denied = data.brokers.some(isDenied);
  const healthy = data.brokers.length > 0 && data.brokers.every(isHealthy) && !silent.length && !data.stuck_groups && !data.troubled_groups;
  const members = data.brokers.flatMap((group) => group.members);
  const counts = [
    [t("Brokers"), `${denied ? "–" : members.filter((member) => member.alive).length} / ${members.length}`],
    [t("Topics"), number(data.topics)],
    [t("Consumer groups"), number(data.groups_sampled.ms ? data.groups : null)],
    [t("Dead letters"), number(data.groups_sampled.ms ? data.dead_letters : null)],
  ];
  const answering = members.some((member) => member.alive);
  return [
    heading(
      [t("Overview"), healthy ? health(data) : badge(t("Needs attention"), "warn")],
      h("span.muted", t("Name servers")),
      servers.map(([address, error]) => badge(address, error ? "bad" : "good")),
      h("span.muted", t("Updated {time}", { time: clock(data.sampled.ms) })),
    ),
    silent.map(([address, error]) => notice([t("Name server {address} does not answer", { address }), ": ", error])),
    denied && notice(t("The brokers refuse the console. Start it with a user in TRMQ_ACCESS_KEY and TRMQ_SECRET_KEY."), "warn"),
    !data.brokers.length && !silent.length && notice(t("No broker is registered."), "warn"),
    data.stuck.map(stuckGroup),
    data.stuck_groups > data.stuck.length && notice(h("a", { href: "#groups" }, t("Stuck groups in all: {count}", { count: number(data.stuck_groups) }))),
    data.troubled_groups > 0 && notice(h("a", { href: "#groups" }, t("Groups that are too slow, fail often or are refused: {count}", { count: number(data.troubled_groups) })), "warn"),
    h(
      "div.tiles",
      tile(t("Messages in per second"), data.totals.in_per_s, "in", answering),
      tile(t("Messages out per second"), data.totals.out_per_s, "out", answering),
      tile(t("Total lag"), data.totals.lag, "lag", !data.groups_sampled.error),
      h("section.card.counts", counts.map(([name, count]) => h("div", h("span.muted", name), h("b", count)))),
    ),
    members.some((member) => member.release?.startsWith("Apache")) && unknowns([t("Apache's brokers do not report whether a queue is stuck, so a stuck consumer shows only in the lag and in the age of the oldest message.")]),
    h("div.broker-groups", data.brokers.map(brokerGroup)),
    h(
      "div.halves",
      card(t("Highest lag"), staleness(data.groups_sampled), data.groups_sampled.ms > 0 && groupTable(data.lagging, false)),
      card(t("Latest events"), eventList(data.events, clock)),
    ),
  ];
}

/** Without a whole sample of the groups, one of them may be stuck. */
const health = ({ groups_sampled: { ms, error }, unchecked_groups }) =>
  ms > 0 && !error && !unchecked_groups ? badge(t("Healthy"), "good") : badge(t("Consumers not checked"));

const tile = (title, points, kind, fresh) =>
  h(`section.card.tile.${kind}`, h("span.muted", title), h("strong", number(fresh ? points.at(-1)?.[1] : null)), sparkline(points));
