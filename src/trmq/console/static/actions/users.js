// Creates, changes and deletes users and their permissions. Each button calls `changed()` after its change.

import { changeButton, confirmation } from "../confirm.js";
import { h } from "../dom.js";
import { checkbox, choice, field } from "../forms.js";
import { asVisitor } from "../login.js";
import { column, table } from "../table.js";
import { badge, facts, link, notice } from "../widgets.js";
import { number, t } from "../words.js";
import { comparison } from "./settings.js";

const ACTIONS = ["Pub", "Sub", "Get", "List", "Create", "Update", "Delete", "All"];
const KINDS = [["Topic", t("Topic")], ["Group", t("Consumer group")], ["Cluster", t("Cluster")], ["*", t("Everything")]];
export const userType = (isSuper) => (isSuper ? t("Super user") : t("Normal user"));
export const userStatus = (enabled) => (enabled ? t("Enabled") : t("Disabled"));
const USER = { is_super: [t("Type"), userType], enabled: [t("Status"), userStatus] };
const onlyAt = ({ only_at }) => only_at && badge(t("Only at {brokers}", { brokers: only_at.join(", ") }), "warn");

export const PERMISSION_COLUMNS = [
  column(t("Resource"), "resource", "name", (resource, row) => h("span.names", resource, row.is_default && badge(t("Default")), onlyAt(row))),
  column(t("Decision"), "allows", null, (allows) => (allows ? badge(t("Allow"), "good") : badge(t("Deny"), "bad"))),
  [t("Actions"), (row) => row.actions.join(", "), "place"],
  [t("From addresses"), (row) => row.source_ips.join(", ") || t("Any"), "text"],
];

/** Asks the server for the preview of `asked`, and shows `draw(preview)` with the button that confirms it. */
async function confirmed(path, asked, label, draw, changed) {
  const shown = draw(await asVisitor(path, asked));
  async function apply() {
    const { warnings = [] } = await asVisitor(path, { ...asked, confirm: true });
    return [changed(warnings) ?? notice(t("The change has been made."), "good"), warnings.map((text) => notice(text, "warn"))];
  }
  return confirmation(shown, label, apply);
}

const passwordFields = () => [
  field(t("New password"), { name: "password", type: "password", required: true, autocomplete: "new-password" }),
  field(t("Repeat the password"), { name: "again", type: "password", required: true, autocomplete: "new-password" }),
];

function password(values) {
  if (values.password !== values.again) throw new Error(t("The two passwords differ."));
  return values.password;
}

const flag = (text) => (text ? text === "true" : undefined);
const flagChoice = (name, first) => choice(USER[name][0], name, [["", t("Unchanged")], ...[first, !first].map((value) => [value, USER[name][1](value)])]);
const endsAccess = (user) => notice(t("Applications and logins of {user} stop working at once.", { user }), "warn");

export function createUserButton(changed) {
  const fields = () => [
    h("div.row.whole-row", field(t("Name"), { name: "user", required: true, autofocus: true }), choice(t("Type"), "is_super", [false, true].map((one) => [one, userType(one)]))),
    passwordFields(),
  ];
  function preview(values) {
    const asked = { user: values.user.trim(), password: password(values), is_super: flag(values.is_super) };
    const draw = ({ exists }) => [
      exists && notice(t("{user} exists already. The brokers accept this request only if the password and the type are the same.", asked), "warn"),
      facts([[t("Name"), asked.user], [t("Type"), userType(asked.is_super)]]),
      asked.is_super ? notice(t("A Super user may do everything."), "warn") : notice(t("The user may do nothing until you add permissions."), "plain"),
    ];
    function created() {
      changed();
      return notice([t("Saved: "), link("user", asked.user)], "good");
    }
    return confirmed("create-user", asked, t("Create"), draw, created);
  }
  return changeButton(t("Create a user"), t("Create a user"), fields, preview);
}

export function userButton(user, changed) {
  const fields = () => [flagChoice("is_super", false), flagChoice("enabled", true)];
  const draw = ({ before, after }) => [comparison(USER, before, after), before.enabled && !after.enabled && endsAccess(user)];
  const preview = (values) => confirmed("set-user", { user, is_super: flag(values.is_super), enabled: flag(values.enabled) }, t("Apply the change"), draw, changed);
  return changeButton(t("Change the user"), t("Change the user"), fields, preview);
}

export function passwordButton(user, changed) {
  const fields = () => [passwordFields(), h("div.whole-row", checkbox(t("Accept the old password too"), "keep_old"))];
  function preview(values) {
    const asked = { user, password: password(values), keep_old: Boolean(values.keep_old) };
    const both = t("Both passwords will work. Revoke the old password on this page when all applications have the new one.");
    const draw = () => notice(asked.keep_old ? both : t("The old password of {user} stops working at once, for applications and for logins.", asked), "warn");
    return confirmed("set-password", asked, t("Apply the change"), draw, changed);
  }
  return changeButton(t("Change the password"), t("Change the password"), fields, preview);
}

export function dropOldButton(user, changed) {
  const draw = () => notice(t("The old password of {user} stops working at once, for applications and for logins.", { user }), "warn");
  const preview = () => confirmed("drop-old-password", { user }, t("Apply the change"), draw, changed);
  return changeButton(t("Revoke the old password"), t("Revoke the old password"), () => null, preview, { now: true });
}

export function deleteUserButton(user) {
  const draw = ({ permissions }) => [facts([[t("Name"), user], [t("Permissions"), number(permissions)]]), endsAccess(user)];
  function deleted(warnings) {
    // Another page would close the dialog before the visitor has read them.
    if (!warnings.length) location.assign("#users");
  }
  const preview = () => confirmed("delete-user", { user }, t("Delete"), draw, deleted);
  return changeButton(t("Delete the user"), t("Delete {name}", { name: user }), () => null, preview, { now: true, kind: ".loses" });
}

export function permissionButton(user, changed) {
  function fields() {
    const name = field(t("Name"), { name: "name", required: true, placeholder: t("orders, orders-* or *") });
    const change = (event) => (name.lastChild.disabled = event.target.value === "*");
    return [
      choice(t("Decision"), "decision", [["allow", t("Allow")], ["deny", t("Deny")]]),
      choice(t("Resource"), "kind", KINDS, "Topic", { change }),
      name,
      h("div.row.whole-row", { role: "group", "aria-label": t("Actions") }, ACTIONS.map((action) => checkbox(action, action))),
      h("p.muted.whole-row", t("To send, a user needs Pub on the topic. To consume, it needs Sub on the topic and on the consumer group.")),
      h("div.whole-row", checkbox(t("Only if no other entry matches"), "is_default")),
      field(t("From addresses"), { name: "source_ips", placeholder: t("Any") }),
    ];
  }
  function preview(values) {
    const asked = {
      user,
      decision: values.decision,
      resource: values.kind === "*" ? "*" : `${values.kind}:${values.name.trim()}`,
      actions: ACTIONS.filter((action) => values[action]),
      source_ips: values.source_ips.split(/[\s,，]+/).filter(Boolean),
      is_default: Boolean(values.is_default),
    };
    if (!asked.actions.length) throw new Error(t("Select at least one action."));
    const draw = ({ replaces }) => [
      table([{ ...asked, allows: asked.decision === "allow" }], PERMISSION_COLUMNS),
      replaces.length > 0 && [notice(t("It replaces this entry:"), "warn"), table(replaces, PERMISSION_COLUMNS)],
    ];
    return confirmed("set-permission", asked, t("Apply the change"), draw, changed);
  }
  return changeButton(t("Add a permission"), t("Add a permission"), fields, preview);
}

export function revokeButton({ user, resource, is_default }, changed) {
  const draw = ({ replaces }) => [notice(t("This entry of {user} will be removed:", { user }), "warn"), table(replaces, PERMISSION_COLUMNS)];
  const preview = () => confirmed("set-permission", { user, decision: "revoke", resource, is_default }, t("Apply the change"), draw, changed);
  return changeButton(t("Revoke"), t("Revoke"), () => null, preview, { now: true, kind: ".small" });
}
