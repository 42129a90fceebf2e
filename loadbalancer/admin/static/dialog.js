// The one way to run a dialog. It stays open until the server has accepted its input, and shows a refusal in place.

import { sleep } from "./api.js";
import { element, setText } from "./format.js";
import { fetchPlan, isSamePlan } from "./plan.js";
import { withCode } from "./problem.js";

/** Each dialog is an element of its own, so that the sign-in can open above another one and leave its input alone. */
let dialogCount = 0;

/** The pause after a refresh. If the plan has changed, it disables the button, as a click may be under way for the old one. */
const REFRESH_PAUSE_MS = 1000;

/** The function of each open dialog that fetches its plan again. */
const refreshers = new Set();

/** Bring the plans of the open dialogs up to date after an event in the service. */
export function refreshPlans() {
  for (const refresh of refreshers) refresh();
}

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
  let fetchCount = 0;
  let isRefreshing = false;
  let isRefreshDue = false;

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

  const getPlanRequest = () => (form.checkValidity() ? plan?.(getValues()) : undefined);

  /** Fetch and show the plan. Return null if a later fetch has begun meanwhile. */
  async function loadPlan() {
    const id = ++fetchCount;
    const request = getPlanRequest();
    const arrived = request ? await fetchPlan(request) : { children: [] };
    if (id !== fetchCount) return null;

    announce(forecast, withCode(arrived.forecast ?? ""));
    announce(notes, arrived.children);
    return arrived;
  }

  /** Disable the button until the plan of the present input is shown. Return that plan, as `loadPlan` does. */
  async function update() {
    planKey = JSON.stringify(getPlanRequest());
    verdict = null;
    isRefreshDue = false;
    render();

    const arrived = await loadPlan();
    if (arrived) verdict = arrived;
    render();
    if (arrived && isRefreshDue) setTimeout(refresh); // A confirmed request goes first.
    return arrived;
  }

  /** Follow the service, with one fetch at a time. A failed plan waits for a click, because it may need a sign-in. */
  async function refresh() {
    isRefreshDue = true;
    if (!plan || !dialog.open || isRefreshing || sent || !verdict || verdict.retry) return;

    [isRefreshing, isRefreshDue] = [true, false];
    const arrived = await loadPlan();
    const [id, focused] = [fetchCount, document.activeElement];
    if (arrived) verdict = isSamePlan(arrived, verdict) ? arrived : null;
    render();

    await sleep(REFRESH_PAUSE_MS);
    if (arrived && id === fetchCount) verdict = arrived;
    render();
    if (focused === confirmButton && document.activeElement === document.body) focused.focus({ preventScroll: true });

    isRefreshing = false;
    if (isRefreshDue) refresh();
  }

  function refuse(message) {
    refusal.append(...withCode(message));
    buttons.scrollIntoView({ block: "nearest" });
  }

  /** Fetch the plan again. Return whether the button may act, which it does only on the plan that the user has seen. */
  async function confirmPlan() {
    const seen = verdict;
    const arrived = await update();
    if (!arrived || !dialog.open) return false;
    if (!seen.retry && isSamePlan(arrived, seen)) return true;

    if (!seen.retry && !arrived.retry) refuse("Nothing was done, because the plan has changed. Read it, and confirm again.");
    notes.scrollIntoView({ block: "nearest" });
    return false;
  }

  async function submit(values) {
    sent = { values, response: send(values, verdict.consent ?? "") };
    render();
    try {
      await sent.response;
      mandatory = false;
      dialog.close();
    } catch (error) {
      sent = null;
      if (error.code === "confirmation_required") {
        await update(); // It has a new cost.
        return notes.scrollIntoView({ block: "nearest" });
      }

      render();
      refuse(error.message);
      if (isRefreshDue) refresh();
    }
  }

  form.addEventListener("input", () => {
    refusal.replaceChildren();
    if (JSON.stringify(getPlanRequest()) === planKey) render();
    else update();
  });
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    refusal.replaceChildren();
    const focused = document.activeElement;
    const values = getValues();
    if (!plan || (await confirmPlan())) await submit(values);
    if (dialog.open) focused.focus({ preventScroll: true }); // A disabled button loses the focus.
  });

  // Enter in a field must not accept a cost that only the button names, which may be out of view. Nor must a
  // key that is still held.
  form.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !(event.target instanceof HTMLInputElement || event.repeat) || !verdict?.consent) return;
    event.preventDefault();
    confirmButton.focus();
  });
  cancelButton.addEventListener("click", () => dialog.close());

  const region = document.activeElement.closest("[tabindex]");
  document.body.append(dialog);
  refreshers.add(refresh);
  if (plan) update();
  else render();

  // A browser that does not know `closedby` closes even a mandatory dialog.
  do {
    dialog.showModal();
    selectValue(document.activeElement);
    await new Promise((resolve) => (dialog.onclose = resolve));
  } while (mandatory);
  refreshers.delete(refresh);
  dialog.remove();

  // The browser returns the focus to the button that opened the dialog, unless the action has removed that.
  if (document.activeElement === document.body) region?.focus({ preventScroll: true });
  return sent;
}

/** Fill a live region unless it has this text already, which a screen reader would read again. */
function announce(region, children) {
  const content = element("div", {}, ...children);
  if (content.textContent !== region.textContent) region.replaceChildren(...content.childNodes);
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
