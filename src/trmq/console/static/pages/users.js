// The users of the brokers, and one user with its permissions.

import { rate } from "../actions/settings.js";
import * as change from "../actions/users.js";
import { get } from "../api.js";
import { fill, h } from "../dom.js";
import { search } from "../forms.js";
import { asVisitor } from "../login.js";
import { capped, column, linked, table } from "../table.js";
import { badge, card, facts, heading, load, notice } from "../widgets.js";
import { number, t } from "../words.js";

const status = (enabled) => badge(change.userStatus(enabled), enabled ? "good" : "bad");
const notes = (row) => [row.is_configured && badge(t("In the brokers' configuration")), row.has_two_passwords && badge(t("Two passwords"), "warn")];
const COLUMNS = [
  linked(t("Name"), "name", "user"),
  column(t("Type"), "is_super", null, change.userType),
  column(t("Status"), "enabled", null, status),
  column(t("Rate limit for sends"), "send_rate", null, rate),
  [t("Details"), (row) => notes(row).some(Boolean) && h("span.names", notes(row)), "text"],
];

/** What limits a page: the brokers' access control, and the broker groups that are `missing`. */
function limits({ guarded, all_authorize }, missing) {
  return [
    !guarded && notice(t("The brokers check no users, because access control is off."), "warn"),
    !all_authorize && notice(t("To change users here, the console must see authenticationEnabled=true and authorizationEnabled=true on every broker. Without these settings, permissions have no effect."), "warn"),
    missing.length > 0 && notice(t("No master of {brokers} answers or accepts your login, so its users are not shown. You can still revoke a permission at the other broker groups. Repeat that change later.", { brokers: missing.join(", ") }), "warn"),
  ];
}

export function users() {
  const create = h("span");
  async function list(text) {
    const { users, found, missing } = await asVisitor("users", { text });
    const session = await get("session");
    fill(create, session.all_authorize && change.createUserButton(() => request.requestSubmit()));
    return [limits(session, missing), capped(users, found), h("section.card", table(users, COLUMNS))];
  }
  const [request, result] = search(t("Name"), list);
  return [heading(t("Users"), create), request, result];
}

export function user({ name = "" }) {
  const content = h("div.stack");
  function refresh() {
    load(content, async () => draw(await asVisitor("user", { user: name }), await get("session"), refresh));
  }
  refresh();
  return [heading(t("User {name}", { name })), content];
}

function draw({ user, differs, permissions, found, missing }, session, refresh) {
  const { name } = user;
  const mayChange = session.all_authorize && !user.is_configured;
  const buttons = [
    change.userButton(name, refresh),
    change.passwordButton(name, refresh),
    user.has_two_passwords && change.dropOldButton(name, refresh),
    change.deleteUserButton(name),
  ];
  const columns = [...change.PERMISSION_COLUMNS, mayChange && ["", (row) => change.revokeButton(row, refresh), "number"]];
  const ofNormal = session.all_authorize ? t("The user may do nothing until you add permissions.") : t("No permissions.");
  const none = user.is_super ? t("A Super user may do everything.") : ofNormal;
  return [
    limits(session, missing),
    differs && notice(t("The broker groups disagree about this user. Repeat its last change."), "warn"),
    user.is_configured && notice(t("This user is set in the brokers' configuration, and can be changed only there."), "plain"),
    card(
      t("Settings"),
      facts([
        [t("Type"), change.userType(user.is_super)],
        [t("Status"), h("span.names", status(user.enabled), notes(user))],
        [t("Rate limit for sends"), rate(user.send_rate)],
      ]),
      mayChange && h("div.row.buttons.changes", buttons),
    ),
    user.is_super && permissions.length > 0 && notice(t("The permissions have no effect, because a Super user may do everything."), "warn"),
    found > permissions.length && notice(t("The first {shown} of {all}", { shown: number(permissions.length), all: number(found) }), "plain"),
    card(t("Permissions"), table(permissions, columns, none), mayChange && h("div.row.buttons.changes", change.permissionButton(name, refresh))),
  ];
}
