// The ladder of exercises: which one is chosen, its task and hints, and which are done.

import { byId, make, prose } from "./draw.js";
import { load, save } from "./storage.js";

const WELCOME = "New here? Watch a story first. Then run the code below, or start with exercise 1. Hide the code to see the state of the nodes beside them.";

export class Ladder {
  /**
   * @param {function} changed called when the user has chosen another exercise, or none
   * @param {function} readCode returns the user's present code for an exercise
   */
  constructor(exercises, changed, readCode) {
    this.exercises = exercises;
    this.readCode = readCode;

    // Releases before 2.0 stored only that some code had passed.
    for (const exercise of exercises) if (load(`done ${exercise.name}`) === "yes") save(`done ${exercise.name}`, readCode(exercise));

    const buttons = exercises.map(({ name }) => [name, make("button", "", { type: "button" })]);
    this.buttons = new Map([["", byId("playground")], ...buttons]);
    for (const [name, button] of this.buttons) button.addEventListener("click", () => { this.choose(name); changed(); });
    byId("ladder").append(...buttons.map(([, button]) => button));
    byId("next-exercise").addEventListener("click", () => {
      // The focus also scrolls to the top of the page, where the new task is.
      const button = this.buttons.get(this.next.name);
      button.click();
      button.focus();
    });
    this.choose(load("exercise"));
  }

  /** The exercise after the chosen one, if there is one. */
  get next() {
    return this.chosen && this.exercises[this.exercises.indexOf(this.chosen) + 1];
  }

  choose(name) {
    this.chosen = this.exercises.find((each) => each.name === name);
    save("exercise", this.chosen?.name ?? "");
    const folded = (title, content) => {
      const details = make("details");
      details.append(make("summary", title), content);
      return details;
    };
    const { text = WELCOME, why, rules = [], hints = [], solution } = this.chosen ?? {};
    const list = make("ul");
    list.append(...rules.map((rule) => prose("li", rule)));
    byId("task").replaceChildren(
      ...(why ? [prose("p", why, { class: "quiet" })] : []),
      prose("p", text),
      ...(rules.length ? [folded("Rules", list)] : []),
      ...hints.map((hint, place) => folded(`Hint ${place + 1}`, prose("p", hint))),
      ...(solution ? [folded("A solution", make("pre", solution, { class: "mono scroll", tabindex: 0 }))] : []),
    );
    byId("find").textContent = this.chosen ? "Check my solution" : "Find a violation";
    this.mark();
  }

  mark() {
    for (const [place, [name, button]] of [...this.buttons].entries()) {
      const done = place > 0 && this.isDone(this.exercises[place - 1]);
      button.textContent = name ? `${place}. ${name}${done ? " ✓" : ""}` : "Playground";
      button.classList.toggle("done", done);
      button.setAttribute("aria-pressed", name === (this.chosen?.name ?? ""));
    }

    byId("next-exercise").hidden = !(this.next && this.isDone(this.chosen));
    if (this.next) byId("next-exercise").textContent = `Next exercise: ${this.next.name}`;
  }

  /** Return whether the present code of an exercise is the one that has passed its check. */
  isDone(exercise) {
    return load(`done ${exercise.name}`) === this.readCode(exercise);
  }

  /** Store the code that has passed the last check of the chosen exercise, or null if that has failed. */
  judge(code) {
    if (this.chosen) save(`done ${this.chosen.name}`, code);
    this.mark();
  }
}
