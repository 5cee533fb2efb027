// The deleted topics that can still be undeleted.

import { change, checkedPath } from "./api.js";
import { $, card, el, link, patch, rowButton } from "./dom.js";
import { openForm } from "./form.js";
import { count, exact, moment, number } from "./format.js";
import { table } from "./table.js";
import { address, notify } from "./view.js";

// deletedTopics returns a section for the list of topics, which follows that list's search. It is hidden while it is empty.
export function deletedTopics(view) {
  const columns = [
    { title: "Former name", cell: (t) => t.name },
    { title: "Partitions", numeric: true, cell: (t) => exact(t.partitions) },
    { title: "Offsets", numeric: true, cell: (t) => number(t.records) },
    { title: "Deleted", cell: (t) => moment(t.deleted_at) },
    { title: "Kept until", cell: (t) => moment(t.until) },
    { title: "", numeric: true, cell: (t) => t.may_undelete && rowButton("Undelete", t.name, () => openUndelete(view, t)) },
  ];
  const rows = el("div");
  const show = ({ topics, count: total }) => {
    const search = (view.parameters.search ?? "").toLowerCase();
    const matching = topics.filter((t) => t.name.toLowerCase().includes(search));
    const incomplete = total > topics.length;
    element.hidden = matching.length === 0 && !incomplete;
    patch(rows,
      matching.length > 0 && table(columns, matching, { key: (t) => String(t.id) }),
      incomplete && el("p", { class: "note" }, `Only the last ${exact(topics.length)} of ${exact(total)} deleted topics are listed and searched.`));
  };
  const element = view.poll({ resource: "deleted-topics", show }, card("deleted-topics", "Recently deleted", null, rows));
  element.hidden = true;
  return element;
}

function openUndelete(view, topic) {
  const form = openForm("undelete-form", async (fields) => {
    const as = fields.as.value.trim() || undefined;
    const { name, partitions } = await change("POST", checkedPath("deleted-topics", topic.name, "undelete"), { id: topic.id, as });
    notify("The topic is back as ", link(address(["topics", name]), name), `, with ${count(partitions, "partition")}.`);
    view.refresh();
  });
  $(".subject", form).textContent = topic.name;
}
