// The first page: what needs attention, totals, charts, and the busiest topics, users and groups.

import { get } from "./api.js";
import { binarySteps, Chart, sampleInterval } from "./chart.js";
import { clientRates, isBrowser } from "./clients.js";
import { badge, bar, card, code, el, facts, heading, link, patch, quiet } from "./dom.js";
import { bytes, bytesPerSecond, compact, count, exact, latency, number } from "./format.js";
import { groupLink } from "./groups.js";
import { bestStatus, fromHealth, health, mayMonitor, onHealth, rate, ratesAreCurrent, serverNow } from "./health.js";
import { groupStatus, lagRecords, lagTime, lagTrend } from "./lag.js";
import { overdueSchedules } from "./schedule.js";
import { welcome } from "./snippets.js";
import { table } from "./table.js";
import { topicLink } from "./topics.js";

const topRows = 6;
// Like zue-client doctor, the overview reports the problems of this many groups.
const checkedGroups = 50;

export function overviewView(view) {
  const guide = welcome(view);
  const summary = el("div");
  let topicCount, worstGroups;
  const showSummary = () => {
    if (!health.cluster) return;
    patch(summary, mayMonitor() && [attention(health.cluster, worstGroups), totals(health.cluster, topicCount)]);
    summary.classList.toggle("stale", health.failure !== "");
  };
  const showTopics = (list) => {
    guide.update(list);
    topicCount = list.count;
    showSummary();
  };
  const showGroups = (groups) => {
    worstGroups = groups;
    showSummary();
  };
  onHealth(view, showSummary);
  return [
    heading("Overview"),
    summary,
    overdueSchedules(view),
    guide.element,
    charts(view),
    laggingGroups(view, showGroups),
    el("div", { class: "columns" }, busiestTopics(view, showTopics), busiestUsers(view)),
    fromHealth(view, () => !mayMonitor() && el("p", { class: "quiet" }, "To see warnings, totals and charts, you need the role zue-monitor.")),
  ];
}

// attention shows the findings of zue-client doctor. groups has the worst groups, or is undefined while they are unknown.
function attention({ problems: ofCluster, nodes }, groups) {
  const problems = ofCluster.concat(groups?.flatMap((g) => g.problems ?? []).map((problem) => ({ problem })) ?? []);
  if (problems.length > 0) return card("warnings", "Needs attention", null, el("ul", { class: "findings" }, problems.map(finding)));
  if (health.failure || !groups) return false;
  // Only the operator knows whether these groups are meant to run, so doctor does not report them.
  const idle = groups.filter((g) => g.status === "stopped" || g.status === "failed_jobs").length;
  return el("p", { id: "healthy" }, badge(idle > 0 ? "idle" : "good", "The cluster is healthy"),
    " All checks of ", code("zue-client doctor"), ` pass on ${count(nodes.length, "node")}.`,
    idle > 0 && ` But ${idle === checkedGroups ? "at least " : ""}${count(idle, "group")} ${idle === 1 ? "is stopped or has" : "are stopped or have"} failed jobs.`);
}

export function finding({ urgent, problem }) {
  const [what, remedy] = splitRemedy(problem);
  const sentence = (text) => text.replace(/^[a-z](?=[a-z]*[ ,])/, (letter) => letter.toUpperCase());
  // The findings put commands in quotes.
  const withCommands = (text) => text.split(/"(zue-[^"]+)"/).map((part, i) => (i % 2 ? code(part) : part));
  return el("li", {},
    urgent ? badge("bad", "Urgent") : badge("warn", "Warning"),
    el("div", {}, el("b", {}, withCommands(sentence(what))), remedy && el("div", { class: "remedy" }, withCommands(sentence(remedy)))));
}

// splitRemedy splits a finding such as "node 2: what is wrong (a detail): what to do" into the problem and its remedy. It uses the
// first colon that is not in parentheses, in quotes, or at the end of the prefix "node 2:".
export function splitRemedy(text) {
  let depth = 0;
  for (const { 0: token, index } of text.matchAll(/^nodes? [\d, ]+: |"[^"]*"|[()]|: /g)) {
    if (token === "(") depth++;
    if (token === ")") depth--;
    if (token === ": " && depth <= 0) return [text.slice(0, index), text.slice(index + 2)];
  }
  return [text];
}

// clusterSamples adds up the samples of all nodes, for every 10 s up to now. Each node takes its samples at its own times, and only the
// leader's have appends.
export function clusterSamples(samplesByNode, now) {
  const sums = ["records_per_second", "bytes_per_second", "read_records_per_second", "read_bytes_per_second"];
  const first = Math.min(...samplesByNode.map((samples) => samples[0]?.time_ms ?? Infinity));
  const times = [];
  for (let time = Math.ceil(first / sampleInterval) * sampleInterval; time < now; time += sampleInterval) times.push(time);
  return [...times, now].flatMap((time) => {
    const latest = samplesByNode.map((samples) => samples.findLast((s) => s.time_ms <= time));
    const current = latest.filter((s) => s && time - s.time_ms < 1.5 * sampleInterval);
    if (current.length === 0) return [];
    const leader = current.reduce((a, b) => (b.records_per_second > a.records_per_second ? b : a));
    const point = { time_ms: time, p50_us: leader.p50_us || null, p99_us: leader.p99_us || null };
    for (const field of sums) point[field] = current.reduce((sum, s) => sum + (s[field] ?? 0), 0);
    return [point];
  });
}

const currentSamples = () => clusterSamples([...health.samples.values()], serverNow());

function totals({ nodes }, topicCount) {
  const status = bestStatus();
  const statuses = nodes.map((n) => n.status).filter(Boolean);
  const last = currentSamples().at(-1);
  const tile = (value, detail) => [value, el("small", {}, detail)];
  const traffic = (prefix) => {
    if (!last) return tile("–", "measuring …");
    return tile(rate(last[prefix + "bytes_per_second"], bytesPerSecond), rate(last[prefix + "records_per_second"], (n) => `${number(n)} records/s`));
  };
  const free = Math.min(...statuses.map((s) => s.host.free_bytes));
  const tiered = status.bucket?.tier?.bytes;
  return facts({
    Writes: traffic(""),
    Reads: traffic("read_"),
    "On disk": tile(bytes(status.file_bytes), [free > 0 && `${bytes(free)} free`, tiered > 0 && `, ${bytes(tiered)} tiered`]),
    Topics: tile(link("#/topics", topicCount === undefined ? "–" : exact(topicCount)), `${bytes(status.live_bytes)} of records`),
    Connections: tile(link("#/clients", exact(statuses.reduce((sum, s) => sum + s.connections, 0))),
      statuses.length === nodes.length ? "on all nodes" : `on ${statuses.length} of ${nodes.length} nodes`),
    Nodes: tile(link("#/nodes", health.failure ? "unknown" : `${statuses.length} of ${nodes.length}`),
      !health.failure && (status.cluster.leader ? `node ${status.cluster.leader} leads` : "no leader")),
  }, "tiles");
}

function charts(view) {
  const traffic = (field) => [{ label: "writes", field }, { label: "reads", field: "read_" + field }];
  const quantiles = [{ label: "median", field: "p50_us" }, { label: "p99", field: "p99_us" }];
  const all = [
    { title: "Throughput", lines: traffic("bytes_per_second"), format: bytesPerSecond, steps: binarySteps, minimum: 1024 },
    { title: "Records", lines: traffic("records_per_second"), format: (n) => number(n) + "/s", tick: (n) => compact(n) + "/s" },
    { title: "Append latency", lines: quantiles, format: latency, tick: (micros) => compact(micros / 1000) + " ms", minimum: 1000 },
  ].map((options) => new Chart(view, options));
  const element = el("div", { id: "charts", hidden: "" }, all.map((chart) => el("section", {}, chart.element)));
  onHealth(view, ({ refusing }) => {
    element.hidden = !mayMonitor();
    element.classList.toggle("stale", health.failure !== "");
    const points = currentSamples();
    const instead = !ratesAreCurrent() && (refusing && !health.failure ? "refused" : "unknown");
    for (const chart of all) chart.show(points, instead);
  });
  return element;
}

const nothing = (text) => el("p", { class: "quiet" }, text);

// barColumn returns a column that compares the value of each row with the largest one.
function barColumn(rows, value) {
  const largest = Math.max(...rows.map(value));
  return { title: "", purpose: "Compared to the largest value", cell: (row) => bar(value(row) / largest) };
}

// laggingGroups also passes the worst groups to onGroups, or undefined if a request for them fails.
function laggingGroups(view, onGroups) {
  const content = el("div");
  const all = link("#/groups", "All groups");
  const seconds = (group) => group.lag_time?.seconds ?? 0;
  const read = (...request) => get(...request).catch((error) => {
    if (!view.signal.aborted) onGroups(undefined);
    throw error;
  });
  const show = ({ groups: worst, count: total }) => {
    onGroups(worst);
    const groups = worst.slice(0, topRows);
    patch(all, total > 1 ? `All ${exact(total)} groups` : "All groups");
    const columns = [
      { title: "Group", cell: (g) => groupLink(g.name) },
      { title: "Status", cell: groupStatus },
      barColumn(groups, seconds),
      { title: "Behind by", numeric: true, cell: lagTime },
      { title: "Lag", numeric: true, cell: (g) => lagRecords(g, number) },
      { title: "Trend", numeric: true, cell: lagTrend },
      { title: "Members", numeric: true, cell: (g) => g.members },
    ];
    patch(content, groups.length > 0 ? table(columns, groups, { key: (g) => g.name }) : nothing("There is no group that you may see."));
  };
  const source = { resource: "groups", parameters: () => ({ sort: "status", descending: true, limit: checkedGroups }), read, show };
  return card("lagging", "Groups, the worst first", all, view.poll(source, content));
}

// busiestTopics also passes each list to onList.
function busiestTopics(view, onList) {
  const content = el("div");
  const show = (response) => {
    const { topics } = response;
    onList(response);
    const columns = [
      { title: "Topic", cell: (t) => topicLink(t.name) },
      barColumn(topics, (t) => t.records_per_second),
      { title: "Records/s", numeric: true, cell: (t) => rate(t.records_per_second, number) },
      { title: "Bytes/s", numeric: true, cell: (t) => rate(t.bytes_per_second, bytes) },
    ];
    patch(content, topics.length > 0 ? table(columns, topics, { key: (t) => t.name }) : nothing("There is no topic that you may see."));
  };
  const source = { resource: "topics", parameters: () => ({ sort: "rate", descending: true, hide_internal: true, limit: topRows }), show };
  return card("busiest-topics", "Busiest topics", link("#/topics", "All topics"), view.poll(source, content));
}

// busiestUsers adds up the traffic of each user on all nodes. A cluster without users shows client ids instead.
function busiestUsers(view) {
  const [element, content] = [el("div", { hidden: "" }), el("div")];
  onHealth(view, ({ user, nodes }) => {
    element.hidden = !mayMonitor();
    if (element.hidden) return;
    if (!element.firstChild) {
      const show = ({ clients }) => {
        const rates = clients.filter((c) => c.hasCurrentRates && !isBrowser(c)).map((client) => [clientName(client), client.in, client.out]);
        patch(content, trafficTable(["Client", "In", "Out"], rates));
      };
      const body = user ? content : view.poll({ resource: "cluster/clients", read: clientRates(), show }, content);
      element.append(card("busiest-users", user ? "Busiest users" : "Busiest clients", link("#/clients", "All clients"), body));
    }
    const rates = nodes.flatMap((n) => n.busiest_users ?? []).map((u) => [u.user, u.appended_bytes_per_second, u.read_bytes_per_second]);
    if (user) patch(content, trafficTable(["User", "Writes", "Reads"], rates));
  });
  return element;
}

const unnamedClients = { http: "clients with HTTP", zue: "clients with Zue's protocol" };
const clientName = (client) => client.client_id || unnamedClients[client.protocol];

// trafficTable shows the names with the most traffic. Each of rates is a name, and its bytes per second in both directions.
function trafficTable([title, writes, reads], rates) {
  const sum = (rows, i) => rows.reduce((total, row) => total + row[i], 0);
  const rows = [...Map.groupBy(rates, ([name]) => name ?? "")].map(([name, own]) => ({ name, writes: sum(own, 1), reads: sum(own, 2) }));
  const total = (row) => row.writes + row.reads;
  const busiest = rows.filter(total).sort((a, b) => total(b) - total(a)).slice(0, topRows);
  const columns = [
    { title, cell: (row) => row.name || quiet("unknown") },
    barColumn(busiest, total),
    { title: writes, numeric: true, cell: (row) => rate(row.writes, bytesPerSecond) },
    { title: reads, numeric: true, cell: (row) => rate(row.reads, bytesPerSecond) },
  ];
  if (busiest.length > 0) return table(columns, busiest, { key: (row) => row.name });
  return nothing(ratesAreCurrent() ? "No traffic was measured in the last 10 seconds." : "The current traffic is unknown.");
}
