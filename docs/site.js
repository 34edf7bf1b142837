// Additions to the Furo theme: copy buttons, and tables and text diagrams that fit the screen.
"use strict";

const FEEDBACK_MS = 2000;
const SENTENCE_COLUMN_PX = 120;

// Return the text to copy from a code block. From a transcript, that is only the input.
function textToCopy(block) {
  const text = block.textContent.trimEnd();
  const prompt = block.closest(".highlight-console")
    ? /^\$ ((?:.*\\\n)*.*)/gm
    : block.closest(".highlight-pycon") && /^(?:>>>|\.\.\.) ?(.*)/gm;
  const inputs = prompt ? [...text.matchAll(prompt)].map((match) => match[1]) : [];
  return inputs.length ? inputs.join("\n") : text;
}

function addCopyButton(block) {
  const button = document.createElement("button");
  button.type = "button";
  button.className = "copy-button";
  button.textContent = "Copy";
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(textToCopy(block));
      button.textContent = "Copied";
    } catch {
      // Browsers allow access to the clipboard only with HTTPS, on localhost and in local files.
      getSelection().selectAllChildren(block);
      button.textContent = "Selected";
    }
    setTimeout(() => (button.textContent = "Copy"), FEEDBACK_MS);
  });
  block.before(button);
}

// Wrapped lines would make a text diagram unreadable, so its font is reduced instead.
function fitDiagram(block) {
  const lengths = block.textContent.split("\n").map((line) => line.length);
  block.classList.add("diagram");
  block.style.setProperty("--columns", Math.max(...lengths));
}

// Return whether a table is wider than the page, or has too little room for its sentences.
function isTooWide(table) {
  const { scrollWidth, clientWidth } = table.parentElement;
  const hasSentences = [...table.querySelectorAll("td")].some((td) => td.textContent.length > 60);
  const columnWidth = clientWidth / table.rows[0].cells.length;
  return scrollWidth > clientWidth || (hasSentences && columnWidth < SENTENCE_COLUMN_PX);
}

// Show the rows of a table that does not fit as lists of labelled values.
function fitTable(table) {
  table.classList.remove("stacked");
  if (!isTooWide(table)) return;
  const labels = [...table.rows[0].cells].map((cell) => cell.textContent.trim());
  for (const cell of table.querySelectorAll("td")) cell.dataset.label = labels[cell.cellIndex];
  table.classList.add("stacked");
}

document.addEventListener("DOMContentLoaded", () => {
  for (const block of document.querySelectorAll(".highlight pre")) {
    if (block.closest(".highlight-text") && /\+-{3,}\+/.test(block.textContent)) fitDiagram(block);
    else if (!block.closest(".highlight-output")) addCopyButton(block);
  }
  let fittedWidth = 0;
  const fitTables = () => {
    if (innerWidth === fittedWidth) return; // a phone also resizes its window while scrolling
    fittedWidth = innerWidth;
    document.querySelectorAll("table.docutils").forEach(fitTable);
  };
  fitTables();
  addEventListener("resize", fitTables);
});
