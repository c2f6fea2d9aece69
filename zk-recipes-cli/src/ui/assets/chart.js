// Line charts of the last minutes.

import { h } from "./dom.js";
import { number } from "./format.js";
import { card } from "./widgets.js";

const [WIDTH, HEIGHT] = [420, 170];
const PLOT = { left: 44, right: WIDTH - 14, top: 14, bottom: HEIGHT - 24 };
const [MIN_WINDOW_MINUTES, MAX_WINDOW_MINUTES] = [1, 5];
const MINUTE_MS = 60_000;
/** Samples that are further apart than this are not connected. */
const MAX_GAP_MS = 10_000;
const COLORS = 7;

/** Rounds up to 1, 2 or 5 times a power of ten. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value);
}

export const swatch = (index) => h(`span.swatch.series-${index % COLORS}`);

/** Draws one line per entry of `names`. `valuesOf` returns a sample's values in that order. */
export function chart(title, unit, history, names, valuesOf) {
  const now = history.at(-1).time_ms;
  const samples = history.filter((one) => now - one.time_ms <= MAX_WINDOW_MINUTES * MINUTE_MS);
  const minutes = Math.max(MIN_WINDOW_MINUTES, Math.ceil((now - samples[0].time_ms) / MINUTE_MS));
  const max = roundUp(Math.max(1, ...samples.flatMap(valuesOf)));
  const pixelsPerMs = (PLOT.right - PLOT.left) / (minutes * MINUTE_MS);
  const x = (time) => PLOT.right - (now - time) * pixelsPerMs;
  const y = (value) => PLOT.bottom - (value / max) * (PLOT.bottom - PLOT.top);
  const line = (_, index) => {
    let previous = -Infinity;
    const steps = samples.map((sample) => {
      const value = valuesOf(sample)[index];
      const verb = sample.time_ms - previous > MAX_GAP_MS ? "M" : "L";
      previous = value === null ? -Infinity : sample.time_ms;
      return value === null ? "" : `${verb}${x(sample.time_ms).toFixed(1)} ${y(value).toFixed(1)}`;
    });
    return h(`path.series-${index % COLORS}`, { d: steps.join("") });
  };
  const gridLine = (value) => [
    h("line", { x1: PLOT.left, x2: PLOT.right, y1: y(value), y2: y(value) }),
    h("text", { x: PLOT.left - 6, y: y(value) + 4, "text-anchor": "end" }, number(value, 1)),
  ];
  return card(
    title,
    h("span.muted", {}, unit),
    h(
      "svg.chart",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": title },
      [0, max / 2, max].map(gridLine),
      h("text", { x: PLOT.left, y: HEIGHT - 6 }, `${minutes} min ago`),
      h("text", { x: PLOT.right, y: HEIGHT - 6, "text-anchor": "end" }, "now"),
      names.map(line),
    ),
    h("div.legend", {}, names.map((name, index) => h("span", {}, swatch(index), name))),
  );
}
