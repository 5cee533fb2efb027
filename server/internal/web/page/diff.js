// Compares two texts line by line.

import { el } from "./dom.js";
import { count } from "./format.js";

// maxCells limits the table of a comparison to 32 MiB. Beyond that, all lines from the first change to the last one are
// shown as replaced.
const maxCells = 16 << 20;
// contextLines is the number of unchanged lines that are shown before and after each change.
const contextLines = 8;

// diff returns the differences between two arrays of lines. Lines with the same key count as unchanged.
export function diff(before, after, key) {
  const runs = [];
  const add = (tag, line) => {
    if (runs.at(-1)?.tag !== tag) runs.push({ tag, lines: [] });
    runs.at(-1).lines.push(line);
  };
  let i = 0;
  let j = 0;
  const addChangesUpTo = (endBefore, endAfter) => {
    while (i < endBefore) add("del", "- " + before[i++]);
    while (j < endAfter) add("ins", "+ " + after[j++]);
  };
  for (const pair of commonLines(before.map(key), after.map(key))) {
    addChangesUpTo(...pair);
    add("span", "  " + after[j]);
    i++;
    j++;
  }
  addChangesUpTo(before.length, after.length);
  return runs.map(({ tag, lines }) => el(tag, {}, tag === "span" ? fold(lines) : lines.join("\n")));
}

function fold(lines) {
  const omitted = lines.length - 2 * contextLines;
  if (omitted < contextLines) return lines.join("\n");
  const gap = el("span", { class: "quiet" }, `\n  … ${count(omitted, "unchanged line")} …\n`);
  return [lines.slice(0, contextLines).join("\n"), gap, lines.slice(-contextLines).join("\n")];
}

// commonLines yields the index in a and the index in b of each unchanged line, in ascending order.
function* commonLines(a, b) {
  const shorter = Math.min(a.length, b.length);
  let prefix = 0;
  let suffix = 0;
  for (; prefix < shorter && a[prefix] === b[prefix]; prefix++) yield [prefix, prefix];
  while (prefix + suffix < shorter && a.at(-1 - suffix) === b.at(-1 - suffix)) suffix++;
  const middle = (lines) => lines.slice(prefix, lines.length - suffix);
  for (const [i, j] of longestCommonSubsequence(middle(a), middle(b))) yield [prefix + i, prefix + j];
  for (; suffix > 0; suffix--) yield [a.length - suffix, b.length - suffix];
}

function* longestCommonSubsequence(a, b) {
  if (b.length === 0 || a.length * b.length > maxCells) return;
  // lengths[i][j] is the length of the longest common subsequence of a.slice(i) and b.slice(j).
  const lengths = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      lengths[i][j] = a[i] === b[j] ? lengths[i + 1][j + 1] + 1 : Math.max(lengths[i + 1][j], lengths[i][j + 1]);
    }
  }
  for (let i = 0, j = 0; i < a.length && j < b.length;) {
    if (a[i] === b[j]) yield [i++, j++];
    else if (lengths[i + 1][j] >= lengths[i][j + 1]) i++;
    else j++;
  }
}
