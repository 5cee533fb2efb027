// Dialogs and forms.

import { explain, Problem } from "./api.js";
import { $, button, el, patch, template } from "./dom.js";

// openDialog shows a modal dialog. When it closes, the browser returns the focus to the element that had it.
export function openDialog(attributes, ...content) {
  const dialog = el("dialog", attributes, content);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

// openForm shows a template as a form in a dialog, and returns the form. submit gets the fields and the value of the button that
// was pressed. The dialog closes after it, unless it throws a Problem or returns "stay".
export function openForm(id, submit) {
  const problem = el("p", { class: "problem", role: "alert" });
  const form = el("form", {}, template(id));
  const dialog = openDialog({ "aria-label": $("h2", form).textContent }, form);
  $(".actions", form).before(problem);
  $(".actions", form).append(button("Cancel", () => dialog.close()));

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
      if (!dialog.open) $("#notice").replaceChildren(problem); // the user has not waited for the response
    }
    form.ariaBusy = null;
  };
  return form;
}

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

export const optionalNumber = (input) => (input.value === "" ? undefined : input.valueAsNumber);
