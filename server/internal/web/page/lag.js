// Says what the lag of a group means.

import { badge, el, quiet } from "./dom.js";
import { count, duration, exact, number } from "./format.js";
import { address } from "./view.js";

// closeSeconds is the lag up to which the server counts a group as keeping up.
const closeSeconds = 45;

// statuses has the colour, the name and the meaning of each status of a group. Lost records and failed jobs have badges with numbers.
const statuses = {
  up_to_date: ["good", "Up to date", "The group has read all records"],
  keeping_up: ["good", "Keeping up", `Its oldest unread record is younger than ${closeSeconds} s`],
  working: ["info", "Working", "Its workers are running jobs, or it makes progress in the partitions that were examined"],
  catching_up: ["info", "Catching up", "The group reads faster than records arrive"],
  unknown: ["idle", "Unknown", "The group reads topics that you are not allowed to see, or has no topic"],
  waiting_to_retry: ["warn", "Waiting to retry", "All unfinished jobs wait for the end of a delay"],
  behind: ["warn", "Behind", "Records are waiting"],
  falling_behind: ["warn", "Falling behind", "Records arrive faster than the group reads them"],
  no_commits: ["warn", "No commits yet", "The lag is unknown in partitions that have records, but no offset of the group"],
  stopped: ["bad", "Stopped", "Records are waiting, but the group has no members"],
  stalled: ["bad", "Stalled", "The group has members, but has not moved its offsets recently"],
  blocked: ["bad", "Blocked", "An open transaction holds back records"],
};

/**
 * groupStatus returns the status of a group as badges. Those for failed jobs and blocked keys are links to them.
 * @param {{name: string, status?: string, lost?: number, failed_jobs?: number, unwritten_dead_letters?: number, failing_jobs?: number}} group
 * @returns {Array}
 */
export function groupStatus({ name, status, lost, failed_jobs = 0, unwritten_dead_letters = 0, failing_jobs }) {
  const failed = failed_jobs + unwritten_dead_letters;
  const badges = [
    statuses[status] && badge(...statuses[status]),
    status === "blocked_keys" && el("a", { href: address(["groups", name, "blocked-keys"]), class: "badge bad" }, "Keys are blocked"),
    lost > 0 && badge("bad", count(lost, "lost record"), "Retention or a trim has removed records before the group read them"),
    failed > 0 && el("a", { href: address(["groups", name, "dead-letters"]), class: "badge bad" }, count(failed, "failed job")),
    failing_jobs > 0 && badge("bad", count(failing_jobs, "failing job"), "The queue keeps retrying jobs that have failed 5 times or more"),
  ].filter(Boolean);
  if (!statuses[status] && (!status || badges.length === 0)) badges.unshift(badge("idle", "Unknown", "The leader runs another version"));
  return badges.map((element, i) => [i > 0 && " ", element]);
}

/** @type {(group: {hidden_offsets?: number, uncommitted_partitions?: number}) => boolean} */
const isPartial = (group) => group.hidden_offsets > 0 || group.uncommitted_partitions > 0;

/**
 * lagRecords returns the lag of a group, which is a lower bound if it leaves out partitions.
 * @param {{lag: number, hidden_offsets?: number, uncommitted_partitions?: number}} group
 * @param {(n: number) => string} format
 * @returns {string}
 */
export const lagRecords = (group, format = exact) => (isPartial(group) ? "≥ " : "") + format(group.lag);

// lagTime returns the age of the oldest unread record of a group or a partition.
export function lagTime(group) {
  const time = group.lag_time;
  if (!time || (time.seconds === 0 && isPartial(group))) return quiet("unknown");
  if (time.seconds === 0) return quiet("–");
  return time.at_least || isPartial(group) ? `≥ ${duration(Math.floor(time.seconds))}` : duration(time.seconds);
}

// lagTrend returns how fast the lag has changed during the last minute.
export function lagTrend({ lag, lag_time: time, lag_trend: trend }) {
  if (!trend) return quiet("–");
  const growth = trend.growth_per_second;
  if (lag === 0 || time?.seconds < 10 || Math.abs(growth) < 0.05) return quiet("steady");
  // The lag of a group that keeps up rises and falls with each commit, which deserves no colour.
  const isClose = time?.seconds < closeSeconds;
  const [level, arrow, sign] = growth > 0 ? ["warn", "▲", "+"] : ["good", "▼", "−"];
  return el("span", { class: isClose ? "quiet" : level }, el("span", { "aria-hidden": "true" }, arrow), ` ${sign}${number(Math.abs(growth))}/s`);
}
