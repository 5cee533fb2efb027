// The dialog with one whole record.

import { explain, get, path, Problem } from "./api.js";
import { button, el, facts } from "./dom.js";
import { openDialog } from "./form.js";
import { count, time } from "./format.js";
import { isText, marked, payload, preview } from "./payload.js";
import { table } from "./table.js";
import { go } from "./view.js";

// maxHeaderRows keeps the browser responsive. A record can have millions of headers.
const maxHeaderRows = 1000;

export const recordId = ({ partition, offset }) => `${partition}-${offset}`;

// watchRecord keeps the dialog open while the view has the parameter record.
export function watchRecord(view, topic) {
  let shown, dialog;
  view.watch(() => {
    const id = view.parameters.record;
    if (id === shown) return;
    shown = id;
    dialog?.close();
    if (!id) return;
    const own = openRecord(view, topic, id);
    own.onclose = () => {
      // This event comes late, so the address may be newer than view.parameters.
      const addressed = new URLSearchParams(location.hash.split("?")[1]).get("record");
      if (dialog === own && addressed === id) go(view.link({ record: null }));
    };
    dialog = own;
  });
}

function openRecord(view, topic, id) {
  const [partition, offset] = id.split("-");
  const title = `Offset ${offset} of partition ${partition}`;
  const body = el("div", {}, "Reading …");
  const dialog = openDialog({ id: "record", "aria-label": title },
    el("div", { class: "title" }, el("h2", { tabindex: -1, autofocus: "" }, title), button("Close", () => dialog.close())),
    body);
  read(topic, partition, offset, view.signal).then(
    (record) => body.replaceChildren(details(record, view.parameters.search)),
    (error) => body.replaceChildren(el("p", { class: "problem", role: "alert" }, explain(error))));
  return dialog;
}

async function read(topic, partition, offset, signal) {
  const { records: [record] } = await get(path("topics", topic, "records"), { partition, offset, limit: 1 }, signal);
  if (String(record?.offset) !== offset) {
    throw new Problem({ detail: "this offset has no record: compaction has removed it, or it is not committed" });
  }
  return record;
}

function details(record, search) {
  const name = `${record.topic}-${recordId(record)}`;
  return el("div", {},
    facts({ Topic: record.topic, Time: time(record.timestamp) }),
    payload(record, "key", { title: "Key", name, whenNull: "null", search }),
    payload(record, "value", { title: "Value", name, whenNull: "null: this record is a tombstone", search }),
    record.headers?.length > 0 && headers(record.headers, search));
}

function headers(all, search) {
  const whole = (header, member) => (header[member] && isText(header[member]) ? marked(header[member], search) : preview(header, member));
  const columns = [{ title: "Name", cell: (h) => whole(h, "key") }, { title: "Value", cell: (h) => whole(h, "value") }];
  const omitted = all.length - maxHeaderRows;
  return el("div", { id: "headers" },
    el("h3", {}, "Headers"),
    table(columns, all.slice(0, maxHeaderRows)),
    omitted > 0 && el("p", {}, `zue-client consume --json shows ${count(omitted, "further header")}.`));
}
