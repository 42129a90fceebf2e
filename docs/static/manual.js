// Adds a copy button to each code block.

// From a terminal session, only the commands are copied, without their prompts and their output.
function getTextToCopy(block) {
  const text = block.querySelector("pre").textContent;
  if (!block.closest(".highlight-console")) return text.trimEnd();

  const commands = text.matchAll(/^\$ ((?:.*\\\n)*.*)$/gm);
  return Array.from(commands, (match) => match[1]).join("\n");
}

function addCopyButton(block) {
  const button = document.createElement("button");
  button.className = "copy-button";
  button.textContent = "Copy";
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(getTextToCopy(block));
      button.textContent = "Copied";
    } catch {
      // Browsers refuse the clipboard to a site without HTTPS.
      button.textContent = "Failed";
    }
    setTimeout(() => (button.textContent = "Copy"), 2000);
  });
  block.append(button);
}

document.addEventListener("DOMContentLoaded", () => {
  document.querySelectorAll("div.highlight").forEach(addCopyButton);
});
