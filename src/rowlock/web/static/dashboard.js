// Pages work without this file. It pauses the automatic refresh during input, and adds form shortcuts.
"use strict";

const hasSelection = () => document.querySelectorAll('#chosen input[name="id"]:checked').length > 0;
const isEditing = () => document.activeElement?.closest("#filters, #signal") !== null || document.querySelector("#signal [name=value]")?.value;

// A page refreshes only while somebody sees it, and never while they choose records or type a filter or a signal.
document.addEventListener("htmx:before:request", (event) => {
  if (document.hidden || hasSelection() || isEditing()) event.preventDefault();
});

document.addEventListener("htmx:after:request", (event) => {
  document.body.classList.toggle("stale", event.detail.ctx.response?.status !== 200);
});
document.addEventListener("htmx:error", () => document.body.classList.add("stale"));

document.addEventListener("change", (event) => {
  if (event.target.name === "signal") {
    document.querySelector("#signal-type").textContent = event.target.selectedOptions[0].dataset.type;
  } else if (event.target.id === "all") {
    for (const each of document.querySelectorAll('#chosen input[name="id"]')) each.checked = event.target.checked;
  }
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.closest("input, select")) return;
  event.preventDefault();
  document.querySelector("#search input")?.select();
});

// A large purge continues by itself. The browser's Back button doesn't restart one that was stopped.
if (performance.getEntriesByType("navigation")[0]?.type === "navigate") {
  setTimeout(() => document.querySelector("#continue form")?.submit(), 100);
}

// Omit empty filters from the URL.
document.addEventListener("submit", (event) => {
  if (event.target.id !== "filters") return;
  for (const each of event.target.elements) if (each.name && !each.value) each.disabled = true;
});

// After a double click, the browser would show the answer to the second request, which changes nothing.
const submitted = new Set();
window.addEventListener("pageshow", () => submitted.clear());
document.addEventListener("submit", (event) => {
  if (event.target.method !== "post") return;
  if (submitted.has(event.target)) event.preventDefault();
  submitted.add(event.target);
});
