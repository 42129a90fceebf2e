// @ts-check
// The slider that rewinds a live run. It ends at the latest step reached, so it can also move forward again.

export class Timeline {
  /** @type {number | null} The step that the user has chosen, until the run is there. */
  #target = null;

  #slider;
  #seek;

  /**
   * @param {HTMLInputElement} slider
   * @param {(step: number) => Promise<void>} seek Takes the run to a step.
   */
  constructor(slider, seek) {
    this.#slider = slider;
    this.#seek = seek;
    slider.addEventListener("input", () => this.#follow());
  }

  get isSeeking() {
    return this.#target !== null;
  }

  /** @param {number} time */
  show(time) {
    if (this.isSeeking) return;

    this.#slider.max = String(Math.max(Number(this.#slider.max), Math.ceil(time)));
    this.#slider.value = String(Math.ceil(time));
  }

  /**
   * Forget the steps after a time, because the run diverges there.
   * @param {number} time
   */
  truncate(time) {
    this.#slider.max = String(Math.ceil(time));
    this.#target = null;
  }

  /** A drag passes steps faster than Python can reach them, so only the latest one counts. */
  async #follow() {
    const wasSeeking = this.isSeeking;
    this.#target = this.#slider.valueAsNumber;
    if (wasSeeking) return;

    while (this.#target !== null) {
      /** @type {number} */
      const step = this.#target;
      await this.#seek(step);
      if (this.#target === step) this.#target = null;
    }
  }
}
