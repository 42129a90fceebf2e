// The user's code. The playground and each exercise have their own drafts, and nothing but typing in a draft changes it:
// an edit of a built-in algorithm, the code of a link, and an edit that would overwrite another tab's each become a new draft.
//
// The keys in the browser's storage, in which the playground leaves out " EXERCISE":
//
//   algorithm EXERCISE         the draft "your code"
//   algorithm EXERCISE/TITLE   any other draft
//   selected EXERCISE          the ID of the code in the editor
//   options EXERCISE           the simulation options, separated by spaces
//   options EXERCISE/TITLE     those of a draft that came with its own, from a link

import { listKeys, listUnsavedKeys, load, save } from "./storage.js";
import { byNumber } from "./variables.js";

/** The ID of "your code". Another draft has the ID "/TITLE", and a built-in algorithm has its name. */
export const OWN = "own";

export const hasUnsavedDrafts = () => listUnsavedKeys().some((key) => key.startsWith("algorithm"));

export class Drafts {
  /**
   * @param {string} exercise the name of the exercise, or "" for the playground
   * @param {string|null} start what "your code" is before its first edit
   * @param {object[]} algorithms the built-in algorithms
   */
  constructor(exercise, start, algorithms) {
    Object.assign(this, { suffix: exercise && ` ${exercise}`, start, algorithms });
    const candidates = [load(`selected${this.suffix}`), OWN, algorithms[0].name];
    this.show(candidates.find((id) => id && this.read(id) !== null));
  }

  /** The built-in algorithm in the editor, or undefined if that has a draft. */
  get builtin() {
    return this.algorithms.find(({ name }) => name === this.id);
  }

  /** The draft that the next exercise continues from. */
  get latest() {
    return this.builtin ? this.read(OWN) : this.text;
  }

  get options() {
    return load(this.optionsKeyOf(this.id));
  }

  set options(text) {
    save(this.optionsKeyOf(this.id), text);
  }

  optionsKeyOf(id) {
    return load(this.ownOptionsKeyOf(id)) === null ? `options${this.suffix}` : this.ownOptionsKeyOf(id);
  }

  ownOptionsKeyOf(id) {
    return `options${this.suffix}${id}`;
  }

  keyOf(id) {
    return `algorithm${this.suffix}${id === OWN ? "" : id}`;
  }

  titleOf(id) {
    return id === OWN ? "your code" : id.slice(1);
  }

  /** Return the code with an ID, or null. A student who empties "your code" gets the start of the exercise again. */
  read(id) {
    if (id === OWN) return load(this.keyOf(id)) || this.start;
    return this.algorithms.find(({ name }) => name === id)?.code ?? load(this.keyOf(id));
  }

  /** Return the IDs of the drafts. */
  list() {
    const prefix = this.keyOf("/");
    const others = listKeys().filter((key) => key.startsWith(prefix)).map((key) => key.slice(prefix.length - 1));
    return [...(this.id === OWN || this.read(OWN) !== null ? [OWN] : []), ...others.sort(byNumber)];
  }

  /** Switch to other code for this visit only. */
  show(id) {
    this.id = id;
    this.text = this.read(id) ?? "";
    this.lastSaved = load(this.keyOf(id));
  }

  /** Switch to other code, and return to it after a reload. */
  select(id) {
    this.show(id);
    save(`selected${this.suffix}`, id);
  }

  /** Save the editor's code. */
  write(text) {
    let { id } = this;
    if (this.builtin === this.algorithms[0] && this.read(OWN) === null) id = OWN;
    else if (this.builtin) id = this.findFreeId(`my ${id}`);
    else if (load(this.keyOf(id)) !== this.lastSaved) id = this.findFreeId(`${this.titleOf(id)}, copy`);

    if (id !== this.id) save(this.ownOptionsKeyOf(id), load(this.ownOptionsKeyOf(this.id)));
    save(this.keyOf(id), text);
    this.select(id);
  }

  /** Switch to the code and the options of a link. They become a new draft, unless the user already has both together. */
  receive(text, options) {
    const known = [...this.list(), ...this.algorithms.map(({ name }) => name)];
    let id = known.find((each) => this.read(each) === text && (load(this.optionsKeyOf(each)) ?? "") === options);
    if (id === undefined) {
      id = this.findFreeId("from a link");
      save(this.keyOf(id), text);
      save(this.ownOptionsKeyOf(id), options);
    }
    this.select(id);
  }

  /** Delete the draft in the editor. */
  remove() {
    save(this.keyOf(this.id), null);
    save(this.ownOptionsKeyOf(this.id), null);
    this.select(this.read(OWN) === null ? this.algorithms[0].name : OWN);
  }

  findFreeId(title) {
    let id = `/${title}`;
    for (let number = 2; this.read(id) !== null; number++) id = `/${title} ${number}`;
    return id;
  }
}
