"use strict";

const $ = (id) => document.getElementById(id);

// el returns an element with text or child nodes. Text from records and topics is never parsed as HTML.
function el(tag, className, ...content) {
  const e = document.createElement(tag);
  if (className) e.className = className;
  e.append(...content.map((c) => (c instanceof Node ? c : String(c))));
  return e;
}

// fill replaces the rows of a table. Each cell gets the name of its column, which phones show instead of the head.
function fill(id, rows) {
  const head = $(id).tHead.rows[0].cells;
  for (const row of rows) [...row.cells].forEach((cell, i) => (cell.dataset.label = head[i].textContent));
  $(id).tBodies[0].replaceChildren(...rows);
}

// number shortens large numbers: 12,345 and 1.2 million.
function number(n) {
  if (n >= 1e9) return (n / 1e9).toFixed(1) + " billion";
  if (n >= 1e6) return (n / 1e6).toFixed(1) + " million";
  return (n < 10 && n % 1 ? n.toFixed(1) : Math.round(n)).toLocaleString("en");
}

function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let i = 0;
  for (; n >= 1024 && i < units.length - 1; i++) n /= 1024;
  return (i > 0 && n < 10 ? n.toFixed(1) : Math.round(n)) + " " + units[i];
}

function duration(seconds) {
  if (seconds < 90) return Math.round(seconds) + " s";
  if (seconds < 5400) return Math.round(seconds / 60) + " min";
  if (seconds < 129600) return Math.round(seconds / 3600) + " h";
  return Math.round(seconds / 86400) + " days";
}

const millis = (us) => (us < 10000 ? (us / 1000).toFixed(1) : Math.round(us / 1000)) + " ms";

async function get(path) {
  const response = await fetch(path, { headers: { Accept: "application/json" }, signal: AbortSignal.timeout(15e3) });
  const body = await response.json().catch(() => ({}));
  if (!response.ok) throw new Error(body.error || response.statusText, { cause: response });
  return body;
}

// every calls work now, and again after each pause. While the page is hidden, it waits.
function every(pause, work) {
  const run = async () => {
    if (!document.hidden) await work();
    setTimeout(run, pause);
  };
  run();
}

// --- Nodes and charts

const hour = 3600e3;
const history = new Map(); // samples of each node by its number, oldest first
let lastSample = 0;

async function update() {
  let cluster;
  try {
    cluster = await get("cluster.json?since=" + lastSample);
  } catch (e) {
    $("summary").textContent = e.cause ? e.message : "This node does not answer.";
    $("summary").className = "bad";
    return;
  }
  for (const n of cluster.nodes) {
    const known = history.get(n.node) || [];
    const newest = known.length ? known[known.length - 1].time : 0;
    known.push(...(n.samples || []).filter((s) => s.time > newest));
    history.set(n.node, known.filter((s) => s.time > cluster.now - hour));
  }
  lastSample = Math.min(...cluster.nodes.map((n) => (n.samples && n.samples.length ? n.samples[n.samples.length - 1].time : lastSample)));
  showNodes(cluster);
  showCharts(cluster);
  showGroups(cluster);
  showTransactions(cluster);
}

function showNodes(cluster) {
  const up = cluster.nodes.filter((n) => n.status).length;
  const all = cluster.nodes.length;
  const warnings = cluster.warnings || [];
  $("summary").textContent = (all === 1 ? "One server" : up === all ? "All " + all + " nodes work" : up + " of " + all + " nodes answer") +
    (warnings.length ? "" : ", no warnings");
  $("summary").className = up === all && !warnings.length ? "good" : "bad";
  document.title = (warnings.length ? "(" + warnings.length + ") " : "") + "Zue";
  $("warnings").hidden = !warnings.length;
  $("warnings").replaceChildren(...warnings.map((w) => el("p", "", w)));

  const leader = cluster.nodes.find((n) => n.status && n.status.cluster && n.status.cluster.leader === n.node);
  const replicas = (leader && leader.status.cluster.replicas) || [];
  fill("nodes", cluster.nodes.map((n) => {
    const name = el("td", "", el("b", "", n.node), " ", el("small", "", n.address || ""));
    if (!n.status) return el("tr", "", name, el("td", "bad", "no answer"), ...Array.from({ length: 7 }, () => el("td")));
    const s = n.status;
    const replica = replicas.find((r) => r.node === n.node);
    const lag = n === leader || !leader ? "–" : replica && replica.lag !== null ? number(replica.lag) : "unknown";
    return el("tr", "", name, el("td", "", s.role === "standalone" ? "single server" : s.role),
      el("td", "n" + (replica && !replica.in_sync ? " bad" : ""), lag), el("td", "n", number(s.committed_offset)), el("td", "n", bytes(s.file_bytes)),
      el("td", "n", s.host.free_bytes ? bytes(s.host.free_bytes) : ""), el("td", "n", number(s.connections)), el("td", "n", s.version), el("td", "n", duration(s.uptime_seconds)));
  }));
}

// showCharts shows the samples of the node that led at each time. The other nodes report 0, each at its own times.
function showCharts(cluster) {
  const near = 12e3; // a little more than the time between two samples of a node
  const all = [...history.values()].flat().sort((a, b) => a.time - b.time);
  const busy = all.filter((s) => s.records > 0);
  const points = all.filter((s) => s.records > 0 || !busy.some((b) => Math.abs(b.time - s.time) < near));
  $("charts").replaceChildren(
    chart("Records appended per second", points, cluster.now, number, [["", "records"]]),
    chart("Bytes appended per second", points, cluster.now, bytes, [["", "bytes"]]),
    chart("Append latency", points, cluster.now, millis, [["median ", "p50"], ["p99 ", "p99"]]));
}

// chart draws one or two lines over the last hour, or over fewer minutes if the samples are younger.
function chart(title, points, now, format, lines) {
  const width = 300, height = 100;
  const minutes = [2, 5, 15, 30].find((m) => !points.length || now - points[0].time <= m * 60e3) || 60;
  const most = Math.max(...points.flatMap((p) => lines.map(([, key]) => p[key])), 0);
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  svg.setAttribute("viewBox", `0 -2 ${width} ${height + 4}`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("role", "img");
  svg.setAttribute("aria-label", `${title}, up to ${format(most)}`);
  const add = (tag, attributes) => {
    const e = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const [k, v] of Object.entries(attributes)) e.setAttribute(k, v);
    svg.append(e);
  };
  for (const y of [0, height / 2, height]) add("line", { x1: 0, x2: width, y1: y, y2: y });
  const last = points[points.length - 1];
  const values = el("b");
  lines.forEach(([label, key], i) => {
    let path = "", before = 0;
    for (const p of points) {
      const x = width * (1 - (now - p.time) / (minutes * 60e3));
      const y = (height * (1 - (most ? p[key] / most : 0))).toFixed(1);
      if (p.time - before > 30e3) path += `M${(x - width / (6 * minutes)).toFixed(1)} ${y}`; // a sample covers the 10 s before its time
      path += `L${x.toFixed(1)} ${y}`;
      before = p.time;
    }
    add("path", { d: path, class: i ? "second" : "first" });
    if (last) values.append(el("span", lines.length > 1 ? (i ? "key-second" : "key-first") : "", (i ? " · " : "") + label + format(last[key])));
  });
  if (!last) values.append("no data yet");
  return el("figure", "", el("figcaption", "", title, values), svg,
    el("div", "axis", el("span", "", minutes + " min ago"), el("span", "", "highest: " + format(most)), el("span", "", "now")));
}

// showGroups shows the consumer groups, which only the leader knows.
function showGroups(cluster) {
  const groups = cluster.nodes.flatMap((n) => n.groups || []);
  $("groups-section").hidden = groups.length === 0;
  fill("groups", groups.map((g) => el("tr", "", el("td", "", g.group), el("td", "", g.topic),
    el("td", "n", number(g.members)), el("td", "n", number(g.lag)),
    el("td", "", g.partitions.filter((p) => p.lag > 0).map((p) => `${number(p.lag)} in ${p.partition}`).join("; ")))));
}

// showTransactions shows the transactions, which only the leader knows.
function showTransactions(cluster) {
  const t = cluster.nodes.map((n) => n.status && n.status.transactions).find((t) => t && t.ids > 0);
  $("transactions-section").hidden = !t;
  if (!t) return;
  const name = t.oldest && t.oldest.id ? el("td", "", t.oldest.id) : el("td", "quiet", t.oldest ? "see zue-client transaction list" : "none");
  const times = t.oldest ? [t.oldest.age_seconds, t.oldest.timeout_seconds].map(duration) : ["–", "–"];
  const counts = [t.open, t.commits, t.aborts, t.timeouts].map(number);
  fill("transactions", [el("tr", "", name, ...[...times, ...counts].map((text) => el("td", "n", text)))]);
}

// --- Topics

async function showTopics() {
  const prefix = $("find").elements.prefix.value;
  const answer = await get("topics.json?prefix=" + encodeURIComponent(prefix)).catch(() => null);
  if (!answer || prefix !== $("find").elements.prefix.value) return;
  $("topic-count").textContent = number(answer.count);
  fill("topics", answer.topics.map((t) => {
    const name = el("button", "link", t.name);
    name.type = "button";
    name.onclick = () => {
      const form = $("read").elements;
      form.topic.value = t.name;
      form.partition.value = 0;
      form.by.value = "latest";
      form.by.onchange();
      $("read").requestSubmit();
      $("read").scrollIntoView({ behavior: "smooth" });
    };
    return el("tr", "", el("td", "", name), el("td", "n", number(t.partitions)), el("td", "n", number(t.records)),
      el("td", "n", bytes(t.bytes)), ...[number(t.records_per_second), bytes(t.bytes_per_second)].map((rate) => el("td", "n", t.unrated ? "unknown" : rate)));
  }));
  const hidden = answer.matching - answer.topics.length;
  $("more-topics").textContent = hidden > 0 ? number(hidden) + " more. Type the beginning of a name to find them." : "";
}

// --- Records

let shown = null; // the last answer, for the buttons

async function read(query) {
  const form = $("read").elements;
  const where = { topic: form.topic.value, partition: form.partition.value, ...query };
  try {
    shown = await get("records.json?" + new URLSearchParams(where));
  } catch (e) {
    $("read-message").textContent = e.message;
    $("records").hidden = $("pages").hidden = true;
    return;
  }
  $("read-message").textContent = shown.records.length ? `The partition has the offsets ${shown.first} to ${shown.end - 1}.` :
    shown.end > shown.first ? "There are no records from there on." : "The partition has no committed records.";
  fill("records", shown.records.map((r) => el("tr", "", el("td", "n", r.offset),
    el("td", "", new Date(r.time).toLocaleString("sv")), text(r.key, r.key_base64), text(r.value, r.value_base64))));
  $("records").hidden = !shown.records.length;
  $("pages").hidden = false;
  $("older").disabled = shown.from <= shown.first;
  $("newer").disabled = shown.next >= shown.end;
}

function text(value, base64) {
  if (base64 !== undefined) return el("td", "quiet", "binary: " + base64);
  return value === null || value === undefined ? el("td", "quiet", "null") : el("td", "", value);
}

$("read").elements.by.onchange = () => {
  const by = $("read").elements.by.value;
  for (const label of $("read").querySelectorAll(".offset, .time")) label.hidden = !label.classList.contains(by);
};
$("read").onsubmit = (event) => {
  event.preventDefault();
  const form = $("read").elements;
  const at = { offset: { offset: form.offset.value }, time: { time: form.time.value && new Date(form.time.value).getTime() }, latest: {} };
  read(at[form.by.value]);
};
$("older").onclick = () => read({ before: shown.from });
$("newer").onclick = () => read({ offset: shown.next });
$("find").onsubmit = (event) => event.preventDefault();
$("find").oninput = showTopics;

every(2000, update);
every(5000, showTopics);
