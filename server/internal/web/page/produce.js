// The form that produces a record.

import { change, path, Problem } from "./api.js";
import { $, link } from "./dom.js";
import { openForm, optionalNumber, parsePairs } from "./form.js";
import { stringifyRecord } from "./json.js";
import { recordId } from "./record.js";
import { subjectsOf } from "./subjects.js";
import { address, notify } from "./view.js";

export function openProduce(view, topic, reloadList) {
  const form = openForm("produce-form", async (fields) => {
    const record = {
      ...encode("key", fields, fields.key.value ? fields.keyFormat.value : "null"),
      ...encode("value", fields, fields.valueFormat.value),
      headers: parsePairs(fields.headers.value).map(([key, value]) => ({ key, value })),
      partition: optionalNumber(fields.partition),
    };
    const body = `{"records":[${stringifyRecord(record)}]}`;
    const { offsets: [stored] } = await change("POST", path("topics", topic.name, "records"), body).catch((error) => {
      if (error.maybeApplied) reloadList?.({ uncertain: true }); // an old list would invite the user to store a duplicate
      throw error;
    });

    const onRecordsTab = view.names.length === 2;
    const href = address(["topics", topic.name], { ...(onRecordsTab && view.parameters), record: recordId(stored) });
    const position = `partition ${stored.partition}, offset ${stored.offset}`;
    notify("Stored the record at ", topic.permissions.read ? link(href, position) : position, ".");
    view.refresh();
    reloadList?.();
  });
  form.elements.partition.max = topic.partitions.length - 1;
  form.onchange = () => showFormats(form.elements);
  showFormats(form.elements);
  preselectSubjects(form, topic.name, view.signal);
}

// showFormats enables only the fields that the chosen formats need.
function showFormats(fields) {
  fields.value.disabled = fields.valueFormat.value === "null";
  fields.keySchema.disabled = fields.keyFormat.value !== "schema";
  fields.valueSchema.disabled = fields.valueFormat.value !== "schema";
}

// preselectSubjects chooses the topic's own subjects. Until they are known, the form cannot be sent, so that a quick
// user does not append plain text to a topic whose consumers expect a schema.
async function preselectSubjects(form, topic, signal) {
  form.ariaBusy = "true";
  const { failed, ...subjects } = await subjectsOf(topic, signal);
  $(".note", form).hidden = !failed;
  for (const [member, subject] of Object.entries(subjects)) {
    if (!subject) continue;
    const format = form.elements[member + "Format"];
    if (format.value === "text") format.value = "schema";
    form.elements[member + "Subject"].value ||= subject;
  }
  showFormats(form.elements);
  form.ariaBusy = null;
}

// encode converts form input to the JSON field for a record's key or value, such as {key_base64: "/wA="}.
function encode(member, fields, format) {
  const text = fields[member].value;
  if (format === "schema") return withSchema(member, fields);
  if (format === "null") return { [member]: null };
  if (format === "text") return { [member]: text };
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Problem({ detail: `the ${member} must be pairs of hex digits, such as ff 00` });
  return { [member + "_base64"]: btoa(digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)))) };
}

// withSchema returns the JSON fields that ask the server to encode a key or value with a subject's schema.
function withSchema(member, fields) {
  const text = fields[member].value;
  try {
    JSON.parse(text); // only a check: the text itself is sent, so that numbers keep all their digits
  } catch (error) {
    throw new Problem({ detail: `the ${member} must be JSON: ${error.message}` });
  }
  return {
    [member + "_decoded"]: text,
    [member + "_subject"]: fields[member + "Subject"].value,
    [member + "_version"]: optionalNumber(fields[member + "Version"]),
    [member + "_message"]: fields[member + "Message"].value || undefined,
  };
}
