// The tab with the keys whose jobs wait for an earlier job, in a queue with order by key.

import { excerptCell } from "./columns.js";
import { droppedReasons, jobActions, jobLink, jobName } from "./dead-letters.js";
import { badge, code, el, emptyState, patch, quiet } from "./dom.js";
import { count, exact } from "./format.js";
import { table } from "./table.js";

// states has the colour and the name of each state of a key's first job.
const states = {
  rejected: ["bad", droppedReasons.rejected],
  exhausted: ["bad", droppedReasons.exhausted],
  "dead-lettered": ["bad", "Failed, with a dead letter"],
  dead: ["bad", "Waiting for its dead letter"],
  retrying: ["warn", "Retrying"],
  running: ["info", "Running"],
};

/** @type {(key: {state: string}) => boolean} */
const hasFailed = ({ state }) => state !== "retrying" && state !== "running";

export function blockedKeysTab(view, name) {
  const content = el("div", { id: "blocked" });
  let group, blocked;
  const show = () => group && blocked && patch(content, blockedKeys(view, group, blocked));
  const showBlocked = (current) => {
    blocked = current;
    show();
  };
  const showGroup = (current) => {
    group = current;
    show();
  };
  return { element: view.poll({ resource: "queues/-/blocked", parameters: () => ({ name }), show: showBlocked }, content), show: showGroup };
}

function blockedKeys(view, group, { ordered, count: failed, full, keys }) {
  if (!ordered) {
    return emptyState("This queue does not order its jobs", "To run the jobs of each key one after another, set ", code("share.order.by.key"),
      " under Settings.");
  }
  const hidden = group.hidden_offsets > 0;
  const columns = [
    { title: "Key", cell: (k) => (k.key ? excerptCell(k.key) : quiet("unknown")) },
    { title: "First job", cell: (k) => jobLink(k, k.offset, jobName(k)) },
    { title: "Status", cell: (k) => badge(...(states[k.state] ?? ["idle", k.state])) },
    { title: "Waiting jobs", numeric: true, cell: (k) => exact(k.waiting) },
    ...jobActions(view, group, (k) => hasFailed(k) && k.state !== "dead" && k),
  ];
  const unlisted = failed - keys.filter(hasFailed).length;
  return [
    el("p", {},
      failed > 0 && [badge("bad", count(failed, "blocked key")), quiet(" A key's jobs wait until you send back or forget its failed job.")],
      failed === 0 && !full && (hidden ? badge("idle", "Unknown") : badge("good", "No failed job blocks a key"))),
    full && el("p", { class: "note" }, "So many jobs wait in a partition that its later jobs wait too, whatever their keys."),
    hidden && el("p", { class: "note" }, "This page leaves out the keys in topics that you are not allowed to see."),
    keys.length > 0 && table(columns, keys, { key: jobName }),
    unlisted > 0 && el("p", {}, quiet(`The list leaves out ${count(unlisted, "blocked key")}. To see all failed jobs, run zue-client group failed.`)),
  ];
}
