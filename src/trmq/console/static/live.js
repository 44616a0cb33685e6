// Parts of a page that refresh themselves.

import { get } from "./api.js";
import { h, patch } from "./dom.js";
import { empty, notice, unknowns } from "./widgets.js";
import { clock, t } from "./words.js";

const REFRESH_MS = 2000;
const FIRST_SAMPLE_MS = 250;

export const staleness = (sampled) =>
  sampled?.error && notice([sampled.ms > 0 && t("This is the state at {time}: ", { time: clock(sampled.ms) }), sampled.error], "warn");

/** Shows `draw(data)` until the signal aborts. After an error, the last data stays below it. The event "redraw" draws it again. */
export function live(path, signal, draw) {
  let data, problem;
  const ready = () => data && data.sampled?.ms !== 0;
  const element = h("div.stack", { redraw }, empty(t("Loading…")));

  function redraw() {
    const warning = problem ? notice(problem) : staleness(data?.sampled);
    patch(element, warning, ready() ? h(problem ? "div.stack.stale" : "div.stack", draw(data)) : !warning && empty(t("Loading…")));
  }

  async function refresh() {
    if (signal.aborted) return;
    try {
      if (!data || !document.hidden) [data, problem] = [await get(path, signal), null];
    } catch (error) {
      problem = error.message;
    }
    setTimeout(refresh, ready() || problem || data.sampled.error ? REFRESH_MS : FIRST_SAMPLE_MS);
    redraw();
  }

  refresh();
  return element;
}

/** A live list of `select(data, matches)`, with a filter. */
export function liveList(path, signal, select, draw, ...controls) {
  const filter = h("input", { type: "search", placeholder: t("Filter"), "aria-label": t("Filter") });
  const matches = (text) => text.toLowerCase().includes(filter.value.trim().toLowerCase());
  const list = live(path, signal, (data) => [unknowns(data.unknown), h("section.card", draw(select(data, matches)))]);
  return [h("div.row", { input: () => list.dispatchEvent(new Event("redraw")) }, filter, controls), list];
}
