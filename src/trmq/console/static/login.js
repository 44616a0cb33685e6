// Logging in and out. The token lasts as long as the browser's tab.

import { get, post, startAgain } from "./api.js";
import { fill, h } from "./dom.js";
import { field, form } from "./forms.js";
import { dialog, notice } from "./widgets.js";
import { t } from "./words.js";

const SESSION_MS = 5000;
/** Why a login has failed, by HTTP status. */
const FAILURES = {
  401: t("The brokers do not accept this user and password."),
  409: t("Nobody can log in, because the brokers have no users. Turn on access control, or start the console without --require-login."),
  429: t("Too many logins are being checked. Try again in a moment."),
  503: t("No broker can check the password now. Try again when one is up."),
};

export const account = h("div.account");

const getSession = () => get("session").catch(() => ({}));
const isLockedOut = (session) => session.login_required && !session.user;

/** If the console requires a login, this shows the form in place of the page, until the visitor has logged in. */
export async function loginIfRequired() {
  const session = await getSession();
  if (isLockedOut(session)) await loginPage();
  if (session.login_required) setTimeout(watchLogin, SESSION_MS);
}

function loginPage() {
  const ended = sessionStorage.getItem("login") && notice(t("Your login has expired. Log in again."), "warn");
  sessionStorage.removeItem("login");
  document.title = `${t("Log in")} · trmq`;
  return new Promise((resolve) => {
    const fields = loginForm(t("Log in as a user of the brokers to see this cluster."), resolve);
    fill(document.querySelector("main"), h("section.card.stack.login", h("h1", t("Log in")), ended, fields));
  });
}

/** Notices the end of the login on a page that does not refresh itself. */
async function watchLogin() {
  if (!document.hidden && isLockedOut(await getSession())) startAgain();
  else setTimeout(watchLogin, SESSION_MS);
}

export async function showAccount() {
  const session = await getSession();
  if (isLockedOut(session)) return startAgain();
  const { guarded, user, read_only } = session;
  document.body.classList.toggle("read-only", Boolean(read_only));
  const mode = read_only && h("span.mode", t("Read-only console"));
  if (user) fill(account, mode, h("span", user), h("button", { click: logOut }, t("Log out")));
  else fill(account, mode, guarded && h("button", { click: loginDialog }, t("Log in")));
}

/** A request with the visitor's rights. If it needs a login, this asks for one and repeats the request. */
export async function asVisitor(path, body) {
  try {
    return await post(path, body);
  } catch (error) {
    if (!error.needsLogin) throw error;
    if (!(await loginDialog())) throw Object.assign(error, { message: t("Log in as a user of the brokers to go on.") });
    return post(path, body);
  }
}

/** Resolves to whether the visitor has logged in. */
function loginDialog() {
  function accepted() {
    box.close("accepted");
    showAccount();
  }
  const box = dialog(t("Log in"), loginForm(t("Messages, users, the page of a broker and all changes need a user of the brokers."), accepted));
  box.classList.add("narrow");
  return new Promise((resolve) => box.addEventListener("close", () => resolve(box.returnValue === "accepted")));
}

function loginForm(purpose, accepted) {
  const fields = [
    h("p.muted", purpose),
    field(t("User"), { name: "user", required: true, autofocus: true, autocomplete: "username" }),
    field(t("Password"), { name: "password", type: "password", required: true, autocomplete: "current-password" }),
  ];
  async function submit(values) {
    const { token } = await post("login", values).catch((error) => {
      throw new Error(FAILURES[error.status] ?? error.message);
    });
    sessionStorage.setItem("login", token);
    accepted();
  }
  return form("form.stack", fields, t("Log in"), submit);
}

/** The token is dropped first: the request may find that the login has ended, and then never returns. */
async function logOut() {
  const request = post("logout", {});
  sessionStorage.removeItem("login");
  await request.catch(() => {});
  startAgain();
}
