// The picture of one broker group: its master, and a line to each other member.

import { transferButton } from "../actions/transfer.js";
import { h } from "../dom.js";
import { badge, notice } from "../widgets.js";
import { bytes, number, t } from "../words.js";

export const isDenied = (group) => group.members.some((member) => member.denied);
export const isHealthy = (group) => group.master && !group.problems.length && group.members.every((member) => member.alive);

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
    controllers.length > 0 && h("div.row.muted", t("Controllers"), controllers.map(controller)),
    master?.read_only && notice(t("The master is read-only (brokerPermission), so this broker group takes no new messages."), "warn"),
    !isDenied(group) && group.problems.map((problem) => notice(problem, "warn")),
  );
}

const follows = (member) => member.denied || (member.alive && !member.link?.broken);

function state(group) {
  if (!group.master) return badge(t("No master"), "bad");
  if (isDenied(group)) return badge(t("Unknown"));
  return isHealthy(group) ? badge(t("Healthy"), "good") : badge(t("Degraded"), "warn");
}

const controller = ([address, role]) => badge([address, role === "leader" && ` · ${t("leader")}`], role === "no answer" ? "bad" : "good");

function node(member, isMaster, mayTakeOver) {
  const title = (mark) => h("div.row", h("b", { title: member.release }, member.address), mark);
  if (member.denied) return h("div.node", title(badge(t("Unknown"))));
  if (!member.alive) return h("div.node.down", title(badge(t("Down"), "bad")));
  const disk = member.disk != null && h("span", t("disk {percent}%", { percent: Math.round(member.disk * 100) }));
  if (!isMaster) {
    const lag = follows(member) ? t("{size} behind", { size: bytes(member.lag_bytes) }) : t("not following");
    const transfer = mayTakeOver && follows(member) && transferButton(member.address);
    return h("div.node.slave", title(badge(member.role === "SLAVE" ? t("Slave") : member.role)), h("small", h("span", lag), disk), transfer);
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
