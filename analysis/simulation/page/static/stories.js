// The guided stories of `stories.toml`: their buttons, and the caption of the current scene.

import { byId, make, prose } from "./draw.js";

export class Stories {
  /** @param {object} act what the page does: `begin()` a story, and `play(scene, isAnimated)` */
  constructor(stories, act) {
    this.act = act;
    this.story = null;
    this.scenes = [];
    this.place = 0;
    this.isReady = false;
    this.isOpening = false;

    for (const story of stories) {
      const button = make("button", story.title, { type: "button", "data-story": story.name });
      button.addEventListener("click", () => this.begin(story));
      byId("stories").append(button);
    }
    byId("story-back").addEventListener("click", () => this.go(this.place - 1, false));
    byId("story-again").addEventListener("click", () => this.go(this.place, true));
    byId("story-next").addEventListener("click", (event) => {
      // The second click of a double click would skip a scene.
      if (event.detail !== 2) this.go(this.place + 1, true);
    });
  }

  async begin(story) {
    this.act.begin();
    this.choose(story);
    this.scenes = story.runs.flatMap((run) => run.scenes.map((scene, place) => ({ ...scene, run, from: run.scenes[place - 1]?.until ?? run.start ?? 0 })));

    // The stage is empty until the algorithm has been loaded, which takes seconds on a slow machine.
    const { scenes } = this;
    this.isOpening = true;
    await this.go(0, true);
    if (scenes !== this.scenes) return; // Another story has begun.

    this.isOpening = false;
    this.enable(this.isReady);
  }

  /** Show the panel of a story, or hide it if the story is null. */
  choose(story) {
    this.story = story;
    byId("story").hidden = !story;
    byId("task").hidden = Boolean(story);
    for (const button of byId("stories").children) button.setAttribute("aria-pressed", button.dataset.story === story?.name);
  }

  /** Go to a scene. The place after the last scene invites the student to go on alone. */
  go(place, isAnimated) {
    const scene = this.scenes[place];
    this.place = place;
    this.say(scene ? `${place + 1} of ${this.scenes.length}` : "Your turn", scene?.caption ?? this.story.invitation);

    this.enable(this.isReady);
    return this.act.play(scene ?? this.scenes.at(-1), Boolean(scene) && isAnimated);
  }

  /** Offer the buttons that lead to another scene. Until Python is ready and the story is open, the stage could not show it. */
  enable(isReady) {
    this.isReady = isReady;
    const isWaiting = !isReady || this.isOpening;

    byId("story-back").disabled = isWaiting || this.place === 0;
    for (const id of ["story-again", "story-next"]) byId(id).disabled = isWaiting || !this.scenes[this.place];
  }

  /** Withdraw the caption, because the user has changed the run that it describes. */
  interrupt() {
    if (this.story && this.scenes[this.place]) this.say("Your turn", "You have taken over this run. Press Again or Next to return to the story.");
  }

  say(progress, text) {
    byId("story-progress").textContent = progress;
    byId("caption").replaceChildren(prose("span", text));
  }
}
