// Requests to the console's server.

import { t } from "./words.js";

const TIMEOUT_MS = 40_000;

async function request(path, { signal, ...options }) {
  const headers = { "X-Trmq-Console": "1", "X-Trmq-Login": sessionStorage.getItem("login") ?? "" };
  signal = AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), signal].filter(Boolean));
  const response = await fetch(`api/${path}`, { headers, signal, ...options }).catch(() => {
    throw new Error(t("The console does not answer. Check that it still runs."));
  });
  if (response.ok) return response.json();
  const { error, login_required } = await response.json().catch(() => ({ error: `HTTP ${response.status}` }));
  if (login_required) return startAgain();
  throw Object.assign(new Error(error), { status: response.status, needsLogin: response.status === 401 });
}

/** Loads the page again, which drops all data and leads to the login form. The result never settles, so no caller draws meanwhile. */
export function startAgain() {
  document.body.hidden = true;
  location.reload();
  return new Promise(() => {});
}

export const get = (path, signal) => request(path, { signal });
export const post = (path, body) => request(path, { method: "POST", body: JSON.stringify(body) });
