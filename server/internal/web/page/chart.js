// Draws line charts.

import { el, svg } from "./dom.js";

const width = 300;
const height = 100;
const sampleInterval = 10e3;
// maxGap is the time after which a line breaks, and its last value is no longer current.
const maxGap = 3 * sampleInterval;

// chart draws one or two lines over the last hour, or over fewer minutes if the points are younger. Each line is a label and the
// field of the points with its values. The caption shows the current values, unless `instead` gives a text to show.
export function chart({ title, points, now, format, lines, instead }) {
  const minutes = [2, 5, 15, 30].find((m) => !points.length || now - points[0].time_ms <= m * 60e3) ?? 60;
  const highest = Math.max(0, ...points.flatMap((point) => lines.map(({ field }) => point[field])));
  const x = (time) => Math.max(0, width * (1 - (now - time) / (minutes * 60e3))).toFixed(1);
  const y = (value) => (height * (1 - value / (highest || 1))).toFixed(1);

  const paths = lines.map(({ field }, i) => {
    const steps = points.map((point, j) => {
      const continues = j > 0 && point.time_ms - points[j - 1].time_ms <= maxGap;
      const start = continues ? "" : `M${x(point.time_ms - sampleInterval)} ${y(point[field])}`;
      return `${start}L${x(point.time_ms)} ${y(point[field])}`;
    });
    return svg("path", { d: steps.join(""), class: `line-${i}` });
  });
  const grid = [0, height / 2, height].map((level) => svg("line", { x1: 0, x2: width, y1: level, y2: level }));
  const frame = { viewBox: `0 -2 ${width} ${height + 4}`, preserveAspectRatio: "none", role: "img", "aria-label": title };
  const axis = [`${minutes} min ago`, `highest: ${format(highest)}`, "now"].map((label) => el("span", {}, label));

  return el("figure", {},
    el("figcaption", {}, title, el("b", {}, instead || currentValues(points.at(-1), now, lines, format))),
    svg("svg", frame, grid, paths),
    el("div", { class: "axis" }, axis));
}

function currentValues(last, now, lines, format) {
  if (!last) return "no data yet";
  if (now - last.time_ms > maxGap) return "unknown";
  if (lines.length === 1) return format(last[lines[0].field]);
  return lines.map(({ label, field }, i) => el("span", { class: `line-${i}` }, ` ${label} ${format(last[field])}`));
}
