// The page of the continuous backup and of tiered storage, with the periods that can be restored.

import { get } from "./api.js";
import { badge, card, code, command, el, emptyState, facts, heading, patch, quiet, svg } from "./dom.js";
import { bytes, duration, period, time } from "./format.js";
import { fromHealth, health, leader, serverNow } from "./health.js";
import { finding } from "./overview.js";
import { table } from "./table.js";

// Listing a bucket can be slow, and costs money.
const listingInterval = 30e3;
const listingTimeout = 70e3;
const maxRows = 20;

const ago = (time) => `${duration(Math.max(serverNow() - Date.parse(time), 0) / 1000)} ago`;

export function backupsView(view) {
  const content = el("div");
  let listing, listedAt;
  const read = async (resource, parameters, signal) => {
    // A first base backup usually follows within moments.
    const isRecent = listing?.restore_windows.length > 0 && Date.now() - listedAt < listingInterval;
    if (isRecent) return listing;
    try {
      [listing, listedAt] = [await get(resource, parameters, signal, listingTimeout), Date.now()];
    } catch (error) {
      listing = undefined;
      throw error;
    }
    return listing;
  };
  const summary = fromHealth(view, (cluster) => uploads(cluster, listing));
  const show = (backups) => {
    patch(content, backups.location ? [problems(backups), windows(backups), baseBackups(backups)] : noBucket());
    if (health.cluster) patch(summary, uploads(health.cluster, listing));
  };
  const about = "The leader uploads the log to a bucket continuously, so that you can restore the cluster to a point in time.";
  return [heading("Backups", { about }), summary, view.poll({ resource: "backups", read, show }, content)];
}

function noBucket() {
  return el("section", {}, emptyState("This node has no continuous backup", "Start each node with a bucket, such as ",
    code("--bucket s3://backups/zue"), ". You can then restore the cluster to the moment before a mistake."));
}

// uploads shows the state of backups and tiered storage, as reported by the leader, the only node that uploads.
function uploads({ nodes }, listing) {
  const upload = leader()?.status.bucket;
  if (!nodes.some((n) => n.status?.bucket)) return false;
  if (!upload?.uploading) return el("div", { id: "bucket" }, facts({ Status: badge("warn", "Unknown: no leader reports uploads") }));
  const isTiered = upload.tier?.objects || upload.tier?.backlog_bytes;
  return el("div", { id: "bucket" },
    facts({
      Status: uploadState(upload, listing),
      Location: upload.location,
      "Upload lag": duration(upload.lag_seconds),
      "Kept for": upload.keep_seconds > 0 ? period(upload.keep_seconds * 1000) : "no limit",
      Stored: upload.newest_base_backup ? bytes(upload.stored_bytes) : "–",
      ...(isTiered && { Tiered: bytes(upload.tier.bytes), "Tiering backlog": bytes(upload.tier.backlog_bytes) }),
    }),
    upload.problem && el("p", { class: "problem" }, upload.problem));
}

// uploadState also needs the listing of the bucket, because the leader looks for missing objects only every few hours.
function uploadState({ refused, problem, damage, tier, needs_base_backup, lag_seconds, interval_seconds }, listing) {
  if (health.failure) return badge("idle", "Unknown");
  if (refused) return badge("bad", "Refused");
  if (problem) return badge("bad", "Failing");
  if (damage || tier?.damage || tier?.direct?.damage || listing?.problems.length > 0) return badge("bad", "Damaged");
  if (needs_base_backup) return badge("warn", "Uploading a base backup");
  if (lag_seconds > interval_seconds) return badge("warn", "Lagging");
  const isRestorable = listing?.restore_windows.length > 0 && listing.cluster === leader().status.cluster.id;
  return isRestorable ? badge("good", "Up to date") : badge("idle", "Not confirmed");
}

function problems({ problems: texts, cluster }) {
  const own = health.cluster?.nodes.find((n) => n.status)?.status.cluster.id;
  const foreign = cluster && own && cluster !== own && `these are the backups of cluster ${cluster}, but this is cluster ${own}: check --bucket`;
  const all = [foreign, ...texts].filter(Boolean).slice(0, maxRows);
  return all.length > 0 && card("warnings", "Needs attention", null,
    el("ul", { class: "findings" }, all.map((problem) => finding({ urgent: true, problem }))));
}

function windows({ restore_windows: all, base_backups, location, listed }) {
  const title = "What can be restored";
  if (all.length === 0) return card("windows", title, null, el("p", {}, "Nothing yet, because the bucket has no complete base backup."));
  // These times keep their milliseconds, because a restore refuses a time before the first base backup.
  const columns = [
    { title: "From", cell: (w) => time(w.from) },
    { title: "Until", cell: (w) => [time(w.until), " ", quiet(`(${ago(w.until)})`)] },
    { title: "Length", numeric: true, cell: (w) => duration((Date.parse(w.until) - Date.parse(w.from)) / 1000) },
  ];
  return card("windows", title, quiet(`listed ${ago(listed)}`),
    timeline(all, base_backups),
    table(columns, all.slice(-maxRows).reverse()),
    el("p", {}, "You can restore the cluster to any time in these periods. A period ends with its last upload, so it does not grow while ",
      "the cluster is idle. This command restores the newest state into a new directory. For an earlier state, add a time such as ",
      code(`--until ${all.at(-1).from}`), "."),
    command(`zue-server restore ${shellWord(location)} NEW_DIRECTORY`));
}

const shellWord = (text) => (/^[\w/:.-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

// timeline draws the restore windows and the gaps between them, with a tick for each base backup.
function timeline(all, bases) {
  const start = Date.parse(all[0].from);
  const percent = (time) => (100 * (Date.parse(time) - start)) / Math.max(Date.parse(all.at(-1).until) - start, 1);
  const at = (time) => `${Math.min(Math.max(percent(time), 0), 99.7).toFixed(2)}%`;
  const width = (w) => (all.length === 1 ? 100 : Math.max(percent(w.until) - percent(w.from), 0.3));
  const span = (w) => svg("rect", { x: at(w.from), width: `${width(w).toFixed(2)}%`, height: "100%" });
  const tick = (b) => svg("rect", { class: "base", x: at(b.time), width: 3, height: "100%" });
  return el("div", { class: "timeline", "aria-hidden": "true" },
    svg("svg", {}, all.map(span), bases.filter((b) => !b.damaged).map(tick)),
    el("div", {}, el("span", {}, ago(all[0].from)), el("span", {}, "Each tick is a base backup."), el("span", {}, ago(all.at(-1).until))));
}

function baseBackups({ base_backups: all }) {
  const columns = [
    { title: "Time", cell: (b) => !b.damaged && time(b.time) },
    { title: "Name", cell: (b) => [code(b.name), b.damaged && [" ", badge("bad", "damaged")]] },
    { title: "Size", numeric: true, cell: (b) => !b.damaged && bytes(b.bytes) },
  ];
  const omitted = all.length > maxRows && quiet(`the newest ${maxRows} of ${all.length}`);
  return all.length > 0 && card("base-backups", "Base backups", omitted, table(columns, all.slice(-maxRows).reverse()));
}
