// The picture of one broker group: its master, and a line to each other member.

import { transferButton } from "../actions/transfer.js";
import { h } from "../dom.js";
import { badge, link, notice } from "../widgets.js";
import { bytes, duration, number, t } from "../words.js";

export const isDenied = (group) => group.members.some((member) => member.denied);
export const isHealthy = (group) => group.master && !troubles(group).length && group.members.every((member) => member.alive || member.standby);
const troubles = (group) => [group.problems, group.sites?.warnings, group.certificate_warnings, group.retention_warnings].flatMap((some) => some ?? []);

export function brokerGroup(group) {
  const master = group.members.find((member) => member.address === group.master);
  const others = group.members.filter((member) => member !== master);
  const controllers = Object.entries(group.controller?.nodes ?? {});
  return h(
    "section.card.broker-group",
    h(
      "header.row",
      h("h2", t("Broker group {broker}", group), h("span.muted", group.cluster)),
      group.epoch != null && badge(t("epoch {epoch}", group)),
      master?.read_only && badge(t("Read-only"), "warn"),
      state(group),
    ),
    h(
      "div.replication",
      master ? node(master, true) : h("div.node.down.vacant", t("No master")),
      others.length > 0 && h("ul", others.map((member) => h(follows(member) && master ? "li" : "li.broken", node(member, false, master?.hands_over)))),
    ),
    group.sites != null && sites(group.sites),
    controllers.length > 0 && h("div.row.muted", t("Controllers"), controllers.map(controller)),
    master?.read_only && notice(t("The master is read-only (brokerPermission), so this broker group accepts no new messages."), "warn"),
    !isDenied(group) && troubles(group).map((problem) => notice(problem, "warn")),
    group.members.filter((member) => member.damage?.repaired).map((member) => notice(`${member.address}: ${t("This broker has repaired damage since its start. Check its disk.")} (${member.damage.repaired})`, "warn")),
  );
}

const follows = (member) => member.denied || (member.alive && !member.fenced && !member.link?.broken);

function state(group) {
  if (!group.master) return badge(t("No master"), "bad");
  if (isDenied(group)) return badge(t("Unknown"));
  return isHealthy(group) ? badge(t("Healthy"), "good") : badge(t("Degraded"), "warn");
}

const sites = ({ standbys, goal, empty_majority, lost_messages }) =>
  h(
    "div.row.muted",
    standbys.length > 0 && t("Standbys"),
    standbys.map((standby) => badge(`${standby.member} · ${standbyState(standby)}`, standby.state === "following" ? "good" : "warn")),
    goal.length > 0 && badge(t("Switching to {voters}", { voters: goal.join(", ") }), "warn"),
    empty_majority.length > 0 && badge(t("Acknowledged messages may be lost"), "bad"),
    lost_messages > 0 && badge(t("Lost messages to resend: {count}", { count: number(lost_messages) }), "warn"),
  );

function standbyState({ state, behind_s }) {
  if (state === "missing") return t("Down");
  if (state === "unknown") return t("Unknown");
  if (state === "fenced") return t("Fenced");
  if (state === "not following") return t("not following");
  return t("{size} behind", { size: duration(behind_s == null ? null : behind_s * 1000) });
}

const controller = ([address, role]) => badge([address, role === "leader" && ` · ${t("leader")}`], role === "no answer" ? "bad" : "good");

function node(member, isMaster, mayTakeOver) {
  const title = (mark) => h("div.row", h("b", { title: member.release }, member.alive || member.denied ? link("broker", member.address) : member.address), mark);
  if (member.denied) return h("div.node", title(badge(t("Unknown"))));
  if (!member.alive) return h("div.node.down", title(badge(t("Down"), "bad")));
  if (member.fenced) return h("div.node.down", title(badge(t("Fenced"), "bad")));
  const disk = member.disk != null && h("span", t("disk {percent}%", { percent: Math.round(member.disk * 100) }));
  if (!isMaster) {
    const lag = follows(member) ? t("{size} behind", { size: bytes(member.lag_bytes) }) : t("not following");
    const transfer = mayTakeOver && !member.standby && follows(member) && transferButton(member.address);
    const role = member.standby ? t("Standby") : member.role === "SLAVE" ? t("Slave") : member.role;
    return h("div.node.slave", title(badge(role)), h("small", h("span", lag), disk), transfer);
  }
  return h(
    "div.node.master",
    title(badge(t("Master"), "strong")),
    h("small", h("span", member.role), disk),
    h("small", h("span", t("Log end")), bytes(member.max_offset)),
    h("small", h("span", t("Slaves in sync")), number(member.in_sync_slaves)),
    h("small", h("span", t("In / out per second")), `${number(member.in_per_s)} / ${number(member.out_per_s)}`),
  );
}
