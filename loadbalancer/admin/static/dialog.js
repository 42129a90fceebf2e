// The shared confirmation dialog, with optional input fields.

import { element, setText } from "./format.js";
import { fetchPlan } from "./plan.js";

const dialog = document.getElementById("dialog");

/**
 * Show the dialog. Resolves to the field values by name, or to null if the user cancels. With `plan`, they include
 * the `consent` to its costs, unless the plan could not be fetched.
 * @param {Object} question
 * @param {string} question.title
 * @param {string} question.text - describes what will happen
 * @param {string|function(Object): string} question.confirm - the label of the confirm button, or a function that
 *   builds it from the field values
 * @param {boolean} [question.danger] - whether the action is destructive
 * @param {Element} [question.warning] - shown above the fields, where a long form cannot push it out of view
 * @param {boolean} [question.mandatory] - whether the dialog cannot be cancelled
 * @param {Object[]} [question.fields] - each has a name, a label, and optionally a hint and input attributes
 * @param {function(Object): Array} [question.plan] - builds the request whose plan is shown from the field values
 * @param {Object} [entered] - replaces the initial values of the fields
 */
export function ask({ title, text, confirm, danger = false, warning = "", mandatory = false, fields = [], plan }, entered) {
  return new Promise((resolve) => {
    const form = element("form", { method: "dialog" }, element("h2", { id: "dialog-title", text: title }));
    if (text) form.append(element("p", { text }));
    const notes = plan ? element("div", { class: "plan", role: "alert" }) : warning;
    form.append(notes, ...fields.map(makeField));
    if (entered) for (const { name } of fields) form.elements[name].value = entered[name];
    const buttons = element("div", { class: "buttons" });
    if (!mandatory) buttons.append(element("button", { type: "button", value: "no", text: "Cancel" }));
    const confirmButton = element("button", { type: "submit" });
    buttons.append(confirmButton);
    form.append(buttons);

    let planned;
    let verdict = {};
    function updateButton() {
      const label = typeof confirm === "function" ? confirm(getValues(form)) : confirm;
      setText(confirmButton, verdict ? (verdict.retry ?? [label, ...new Set(verdict.consequences)].join(" and ")) : "Checking…");
      confirmButton.className = danger || verdict?.consent ? "danger" : "primary";
      confirmButton.disabled = !verdict;
    }
    async function update() {
      const request = plan?.(getValues(form));
      const key = JSON.stringify(request);
      if (key !== planned && form.checkValidity()) {
        planned = key;
        verdict = null;
        updateButton();
        const arrived = await fetchPlan(request);
        if (key !== planned) return; // The user has edited a field meanwhile.
        verdict = arrived;
        notes.replaceChildren(...verdict.children);
      }
      updateButton();
    }
    form.addEventListener("input", update);
    update();

    // Enter in a field must not accept a cost that only the button names, which may be out of view.
    form.addEventListener("keydown", (event) => {
      if (event.key !== "Enter" || !(event.target instanceof HTMLInputElement) || !verdict?.consent) return;
      event.preventDefault();
      confirmButton.focus();
    });

    let result = null;
    form.addEventListener("submit", () => {
      result = { ...getValues(form), consent: verdict.consent };
    });
    form.querySelector("button[value=no]")?.addEventListener("click", () => dialog.close());
    dialog.oncancel = (event) => {
      if (mandatory) event.preventDefault();
    };
    dialog.onclose = () => {
      dialog.replaceChildren();
      resolve(result);
    };
    dialog.replaceChildren(form);
    if (!dialog.open) dialog.showModal();
    selectValue(document.activeElement);
  });
}

function getValues(form) {
  return Object.fromEntries(new FormData(form));
}

/** Select a field's initial value, so that typing replaces it. */
function selectValue(field) {
  if (field instanceof HTMLInputElement) field.select();
}

function makeField({ name, label, hint, rows, ...attributes }) {
  const id = `field-${name}`;
  const described = hint ? { "aria-describedby": `${id}-hint` } : {};
  const input = rows
    ? element("textarea", { id, name, rows, ...described, ...attributes })
    : element("input", { id, name, autocomplete: "off", ...described, ...attributes });
  if (attributes.type === "number") {
    // The first click places a caret after the focus event, which would clear the selection.
    let entered = false;
    input.addEventListener("focus", () => (entered = true));
    input.addEventListener("click", () => {
      if (entered) selectValue(input);
      entered = false;
    });
  }
  const field = element("div", { class: "field" }, element("label", { for: id, text: label }), input);
  if (hint) field.append(element("small", { id: `${id}-hint`, text: hint }));
  return field;
}

/** Return whether the dialog is open. */
export function isDialogOpen() {
  return dialog.open;
}
