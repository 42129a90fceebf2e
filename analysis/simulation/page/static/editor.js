// The code editor, which is Ace. `page.css` gives it the colors of the page's theme.

const { ace } = window;

/** The editor shows at least this many rows without scrolling. */
const TOP_ROWS = 16;

export class Editor {
  /** @param {function} edited called after the user has changed the code */
  constructor(element, edited) {
    this.ace = ace.edit(element, {
      theme: { cssClass: "ace-simulator", cssText: "" },
      textInputAriaLabel: "Code of the algorithm",
      enableKeyboardAccessibility: true,
      showPrintMargin: false,
      showFoldWidgets: false,
      fontSize: 12.5, // At 1366 px, 72 columns then fit beside the scroll bars.
    });
    this.marker = null;

    // Browsers make a scroll bar a stop of the Tab key, which would lie between the editor and the next control.
    for (const bar of element.querySelectorAll(".ace_scrollbar")) bar.tabIndex = -1;

    // These commands would load parts of Ace that the site does not have.
    for (const name of ["showSettingsMenu", "openCommandPalette", "gotoline"]) this.ace.commands.removeCommand(name);

    // One keystroke can make several changes, such as a deletion and an insertion. Only their result should be saved.
    let isPending = false;
    this.ace.on("change", () => {
      if (isPending) return;
      isPending = true;
      queueMicrotask(() => {
        isPending = false;
        this.mark(null);
        edited();
      });
    });
  }

  get text() {
    return this.ace.getValue();
  }

  /** Show other code. It gets its own undo history, so that an undo cannot write one draft into another. */
  set text(text) {
    this.mark(null);
    const session = ace.createEditSession(text, "ace/mode/python");
    session.setOptions({ tabSize: 4, useSoftTabs: true, wrap: true, newLineMode: "unix", useWorker: false });
    this.ace.setSession(session);
  }

  /** Scroll to the last class, which is the node of a built-in algorithm, unless it starts near the top. */
  revealLastClass() {
    const row = this.text.split("\n").findLastIndex((line) => line.startsWith("class "));
    if (row < TOP_ROWS) return;

    // The position depends on how the lines above wrap, which Ace works out only when it draws.
    this.refresh();
    this.ace.moveCursorTo(row, 0);
    this.ace.scrollToLine(row, false, false);
  }

  /** Draw the code again. Ace does not draw while it is hidden. */
  refresh() {
    this.ace.resize(true);
    this.ace.renderer.updateFull();
  }

  /** Mark a line as failing, and scroll to it. A line of null removes the mark. */
  mark(line, message = "") {
    const { session } = this.ace;
    if (this.marker !== null) session.removeMarker(this.marker);
    this.marker = null;
    session.clearAnnotations();
    if (line === null) return;

    const row = line - 1;
    this.marker = session.addMarker(new ace.Range(row, 0, row, Infinity), "failing-line", "fullLine");
    session.setAnnotations([{ row, type: "error", text: message }]);
    this.ace.scrollToLine(row, true, false);
  }
}
