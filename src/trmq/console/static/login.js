// Logging in and out. The token lasts as long as the browser's tab.

import { get, post } from "./api.js";
import { fill, h } from "./dom.js";
import { field, form } from "./forms.js";
import { dialog } from "./widgets.js";
import { t } from "./words.js";

export const account = h("div.account");

export async function showAccount() {
  const { guarded, user, read_only } = await get("session").catch(() => ({}));
  document.body.classList.toggle("read-only", Boolean(read_only));
  const mode = read_only && h("span.mode", t("Read-only console"));
  if (user) fill(account, mode, h("span", user), h("button", { click: logOut }, t("Log out")));
  else fill(account, mode, guarded && h("button", { click: logIn }, t("Log in")));
}

/** A request with the visitor's rights. If it needs a login, this asks for one and repeats the request. */
export async function asVisitor(path, body) {
  try {
    return await post(path, body);
  } catch (error) {
    if (!error.needsLogin) throw error;
    if (!(await logIn())) throw Object.assign(error, { message: t("Log in as a user of the brokers to read messages and make changes.") });
    return post(path, body);
  }
}

function logIn() {
  const fields = [
    h("p.muted", t("Log in as a user of the brokers to read messages and make changes.")),
    field(t("User"), { name: "user", required: true, autofocus: true, autocomplete: "username" }),
    field(t("Password"), { name: "password", type: "password", required: true, autocomplete: "current-password" }),
  ];
  async function submit(values) {
    const { token } = await post("login", values).catch((error) => {
      throw error.needsLogin ? new Error(t("The brokers do not accept this user and password.")) : error;
    });
    sessionStorage.setItem("login", token);
    box.close("accepted");
    showAccount();
  }
  const box = dialog(t("Log in"), form("form.stack", fields, t("Log in"), submit));
  box.classList.add("narrow");
  return new Promise((resolve) => box.addEventListener("close", () => resolve(box.returnValue === "accepted")));
}

function logOut() {
  post("logout", {}).finally(() => {
    sessionStorage.removeItem("login");
    location.reload();
  });
}
