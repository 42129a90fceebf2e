// The one way to run a dialog. It stays open until the server has accepted its input, and shows a refusal in place.

import { element, setText } from "./format.js";
import { fetchPlan } from "./plan.js";
import { withCode } from "./problem.js";

/** Each dialog is an element of its own, so that the sign-in can open above another one and leave its input alone. */
let dialogCount = 0;

/**
 * Show a dialog until its request has succeeded, or the user closes it.
 * @param {Object} question
 * @param {string} question.title
 * @param {string} [question.text] - what holds in every case; the plan says the rest
 * @param {string|function(Object): string} question.confirm - the label of the confirm button, or a function that
 *   builds it from the field values
 * @param {function(Object): string} question.progress - builds its label for the time of the request
 * @param {function(Object, string): Promise} question.send - sends the field values, with the consent to the plan's costs
 * @param {boolean} [question.danger] - whether the action is destructive
 * @param {Element} [question.advice] - shown below the text
 * @param {boolean} [question.mandatory] - whether the dialog cannot be cancelled
 * @param {Object[]} [question.fields] - each has a name, a label, and optionally a hint and input attributes
 * @param {function(Object): Array} [question.plan] - builds the request whose plan is shown from the field values
 * @returns {Promise<?{values: Object, response: Promise}>} the request that has succeeded or is still running, if any
 */
export async function runDialog({ title, text, confirm, progress, send, danger, advice = "", mandatory, fields = [], plan }) {
  const titleId = `dialog-title-${++dialogCount}`;
  const forecast = element("p", { class: "forecast", role: "status" });
  const notes = element("div", { class: "plan", role: plan && "alert" });
  const refusal = element("p", { class: "refusal", "aria-live": "assertive" });
  const cancelButton = element("button", { type: "button", value: "no", hidden: mandatory });
  const confirmButton = element("button", { type: "submit" });
  const buttons = element("div", { class: "buttons" }, cancelButton, confirmButton);
  const heading = [element("h2", { id: titleId, text: title }), element("p", { text }), advice];
  const form = element("form", {}, ...heading, forecast, notes, ...fields.map(makeField), refusal, buttons);
  const dialog = element("dialog", { "aria-labelledby": titleId, closedby: mandatory && "none" }, form);

  const getValues = () => Object.fromEntries(new FormData(form));
  let sent = null;
  let planKey;
  let verdict = {};

  function render() {
    const label = typeof confirm === "function" ? confirm(getValues()) : confirm;
    const idleLabel = verdict ? (verdict.retry ?? [label, ...new Set(verdict.consequences)].join(" and ")) : "Checking…";
    setText(confirmButton, sent ? `${progress(sent.values)}…` : idleLabel);
    confirmButton.className = danger || verdict?.consent ? "danger" : "primary";
    confirmButton.disabled = !verdict || sent !== null;

    // A request that was sent cannot be taken back or edited.
    setText(cancelButton, sent ? "Close" : "Cancel");
    for (const { name } of fields) form.elements[name].readOnly = sent !== null;
  }

  async function update({ isPlanOutdated = false } = {}) {
    const request = form.checkValidity() ? plan?.(getValues()) : undefined;
    const key = JSON.stringify(request);
    if (key !== planKey || isPlanOutdated) {
      planKey = key;
      verdict = null;
      render();
      const arrived = request ? await fetchPlan(request) : { children: [] };
      if (key !== planKey) return; // The user has edited a field meanwhile.

      verdict = arrived;
      forecast.replaceChildren(...withCode(verdict.forecast ?? ""));
      notes.replaceChildren(...verdict.children);
      if (isPlanOutdated) notes.scrollIntoView({ block: "nearest" });
    }
    render();
  }

  async function submit() {
    const values = getValues();
    sent = { values, response: send(values, verdict.consent ?? "") };
    render();
    try {
      await sent.response;
      mandatory = false;
      dialog.close();
    } catch (error) {
      sent = null;
      if (error.code === "confirmation_required") return update({ isPlanOutdated: true }); // It has a new cost.

      render();
      refusal.append(...withCode(error.message));
      buttons.scrollIntoView({ block: "nearest" });
    }
  }

  form.addEventListener("input", () => {
    refusal.replaceChildren();
    update();
  });
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    refusal.replaceChildren();
    const focused = document.activeElement;
    await (verdict.retry ? update({ isPlanOutdated: true }) : submit());
    if (dialog.open) focused.focus({ preventScroll: true }); // A disabled button loses the focus.
  });

  // Enter in a field must not accept a cost that only the button names, which may be out of view.
  form.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !(event.target instanceof HTMLInputElement) || !verdict?.consent) return;
    event.preventDefault();
    confirmButton.focus();
  });
  cancelButton.addEventListener("click", () => dialog.close());

  const region = document.activeElement.closest("[tabindex]");
  document.body.append(dialog);
  update();

  // A browser that does not know `closedby` closes even a mandatory dialog.
  do {
    dialog.showModal();
    selectValue(document.activeElement);
    await new Promise((resolve) => (dialog.onclose = resolve));
  } while (mandatory);
  dialog.remove();

  // The browser returns the focus to the button that opened the dialog, unless the action has removed that.
  if (document.activeElement === document.body) region?.focus({ preventScroll: true });
  return sent;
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
