// Dialogs and forms.

import { explain, get, Problem } from "./api.js";
import { $, button, el, patch, template } from "./dom.js";
import { notify } from "./view.js";

// openDialog shows a modal dialog. When it closes, the browser returns the focus to the element that had it.
export function openDialog(attributes, ...content) {
  const dialog = el("dialog", attributes, content);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

// openNote shows content that begins with a heading in a dialog, until the user closes it.
export function openNote(...content) {
  const body = el("div", { class: "stack" }, content, el("div", { class: "actions" }, button("Close", () => dialog.close())));
  const dialog = openDialog({ "aria-label": $("h2", body).textContent }, body);
}

// openForm shows a template as a form in a dialog, and returns the form. submit gets the fields and the value of the button that
// was pressed. The dialog closes after it, unless it throws a Problem or returns "stay".
export function openForm(id, submit) {
  const problem = el("p", { class: "problem", role: "alert" });
  const form = el("form", { class: "stack" }, template(id));
  $("h2", form).id = "dialog-title";
  const dialog = openDialog({ "aria-labelledby": "dialog-title" }, form);
  $(".actions", form).before(problem);
  $(".actions", form).append(button("Cancel", () => dialog.close()));

  // Whoever has opened the dialog with Enter must not send its defaults by pressing that key twice.
  let edited = false;
  form.addEventListener("input", () => (edited = true));
  form.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && !edited && event.target.matches("input, select")) event.preventDefault();
  });

  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    patch(problem);
    try {
      const result = await submit(form.elements, event.submitter.value);
      if (result !== "stay") dialog.close();
    } catch (error) {
      patch(problem, explain(error));
      if (!dialog.open) notify(el("span", { class: "bad" }, problem.textContent)); // the user has not waited for the response
    } finally {
      form.ariaBusy = null;
    }
  };
  return form;
}

// openConfirmation asks before a change, whose consequence it explains. If name is given, the user must type it. open can replace the
// function openForm.
export function openConfirmation({ title, consequence, action, name, harmless, open = openForm }, submit) {
  const form = open("confirm-form", async (fields, ...rest) => {
    const typed = fields.confirmation?.value;
    if (typed !== name) throw new Problem({ detail: `"${typed}" is not the name: type ${name}` });
    return submit(fields, ...rest);
  });
  $("h2", form).textContent = title;
  patch($(".consequence", form), consequence);
  Object.assign($(".actions button", form), { textContent: action, className: harmless ? "primary" : "danger" });
  if (name === undefined) form.elements.confirmation.closest("label").remove();
  // A second Enter must not confirm the change by accident.
  ($("input", form) ?? $(".actions button:last-child", form)).focus();
}

// checkbox returns a labelled checkbox for the list of choices in a form.
export function checkbox(value, checked) {
  return el("label", {}, el("input", { type: "checkbox", value, checked: checked && "" }), value);
}

export const checkedValues = (form) => [...form.querySelectorAll("[type=checkbox]:checked")].map((input) => input.value);

// showChoice shows only those fields of a form that belong to the chosen option.
export function showChoice(select) {
  for (const label of select.form.querySelectorAll("[data-choice]")) {
    label.hidden = label.dataset.choice !== select.value;
    label.control.disabled = label.hidden;
  }
}

// parsePairs returns [name, value] for each line of a text.
export function parsePairs(text) {
  return text.split("\n").filter((line) => line.trim()).map((line) => {
    const equals = line.indexOf("=");
    if (equals < 0) throw new Problem({ detail: `"${line}": must have the form name=value` });
    return [line.slice(0, equals), line.slice(equals + 1)];
  });
}

/**
 * understand asks the server how it reads the value of a setting or a quota, so that the console needs no parser.
 * @param {string} name
 * @param {string} text
 * @returns {Promise<{value: string, text: string}>} the value in milliseconds or bytes, and with a unit
 */
export async function understand(name, text) {
  return text.trim() === "" ? { value: "", text: "" } : get("value", { name, text }, new AbortController().signal);
}

/**
 * showPreview keeps a form's output element up to date with what describe returns for its fields, or with its Problem.
 * @param {HTMLFormElement} form
 * @param {() => Promise<string>} describe
 */
export function showPreview(form, describe) {
  let edits = 0;
  const update = async () => {
    const edit = ++edits;
    const text = await describe().catch((error) => el("span", { class: "bad" }, explain(error)));
    if (edit === edits) patch($("output", form), text);
  };
  form.addEventListener("input", update);
  update();
}

export const optionalNumber = (input) => (input.value === "" ? undefined : input.valueAsNumber);

/**
 * chosenTime returns the time in a field as RFC 3339. A browser accepts years that it cannot convert, such as 20271. These stay as they
 * were typed, so that the server refuses them with a reason.
 * @param {HTMLInputElement} input
 * @returns {string}
 */
export const chosenTime = (input) => new Date(input.value).toJSON() ?? input.value;
