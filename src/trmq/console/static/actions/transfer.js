// Lets an elected master hand its role to a slave.

import { changeButton, confirmation } from "../confirm.js";
import { asVisitor } from "../login.js";
import { facts, notice } from "../widgets.js";
import { t } from "../words.js";

export function transferButton(address) {
  async function apply() {
    await asVisitor("transfer", { address, confirm: true });
    return notice(t("{address} is the master", { address }), "good");
  }
  async function preview() {
    const { broker, master, slave } = await asVisitor("transfer", { address });
    const shown = [
      facts([[t("Broker group"), broker], [t("Master now"), master], [t("New master"), slave]]),
      notice(t("Sends to this broker group pause for a moment, and its clients connect again."), "warn"),
    ];
    return confirmation(shown, t("Transfer"), apply);
  }
  return changeButton(t("Make master"), t("Transfer leadership"), () => null, preview, { now: true, kind: ".small" });
}
