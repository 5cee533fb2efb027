// The form that produces a record.

import { change, path, Problem } from "./api.js";
import { link } from "./dom.js";
import { openForm, optionalNumber, parsePairs } from "./form.js";
import { recordId } from "./record.js";
import { address, notify } from "./view.js";

export function openProduce(view, topic, onStored) {
  const form = openForm("produce-form", async (fields) => {
    const record = {
      ...encode("key", fields.key.value, fields.key.value ? fields.keyFormat.value : "null"),
      ...encode("value", fields.value.value, fields.valueFormat.value),
      headers: parsePairs(fields.headers.value).map(([key, value]) => ({ key, value })),
      partition: optionalNumber(fields.partition),
    };
    const { offsets: [stored] } = await change("POST", path("topics", topic.name, "records"), { records: [record] });

    const onRecordsTab = view.names.length === 2;
    const href = address(["topics", topic.name], { ...(onRecordsTab && view.parameters), record: recordId(stored) });
    const position = `partition ${stored.partition}, offset ${stored.offset}`;
    notify("Stored the record at ", topic.permissions.read ? link(href, position) : position, ".");
    view.refresh();
    onStored?.();
  });
  const { partition, value, valueFormat } = form.elements;
  partition.max = topic.partitions.length - 1;
  valueFormat.onchange = () => (value.disabled = valueFormat.value === "null");
}

// encode converts form input to the JSON field for a record's key or value, such as {key_base64: "/wA="}.
function encode(member, text, format) {
  if (format === "null") return { [member]: null };
  if (format === "text") return { [member]: text };
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Problem({ detail: `the ${member} must be pairs of hex digits, such as ff 00` });
  return { [member + "_base64"]: btoa(digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)))) };
}
