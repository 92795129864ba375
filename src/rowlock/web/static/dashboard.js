// Pages work without this file. It pauses the automatic refresh during input, guards clicks, and adds form shortcuts.
// It runs before the body is parsed, because a page can be clicked before its deferred scripts have run.
"use strict";

const hasSelection = () => document.querySelectorAll('#chosen input[name="id"]:checked').length > 0;
const isEditing = () => document.activeElement?.closest("#filters");

// A page refreshes only while somebody sees it, and never while they choose records or type a filter.
document.addEventListener("htmx:before:request", (event) => {
  if (document.hidden || hasSelection() || isEditing()) event.preventDefault();
});

document.addEventListener("htmx:after:request", (event) => {
  document.body.classList.toggle("stale", event.detail.ctx.response?.status !== 200);
});
document.addEventListener("htmx:error", () => document.body.classList.add("stale"));

// A refresh can put another action under the pointer, or turn the focused button into another one. Nobody has aimed at
// that one. So it loses the focus, and ignores clicks until the pointer has left it.
const ACTION = "button, a.button";
let pointer = null;
let aimedAt = { pointer: null, focus: null };
const underPointer = () => pointer && document.elementFromPoint(pointer.x, pointer.y)?.closest(ACTION);
const meaningOf = (action) => {
  if (!action?.matches(ACTION)) return null;
  const fields = action.form?.method === "post" ? [...new FormData(action.form)].filter(([name]) => name !== "once") : [];
  return JSON.stringify([action.href, action.value, fields]);
};
const forgetMoved = () => document.querySelector(".moved")?.classList.remove("moved");

const trackPointer = (event) => {
  pointer = event.pointerType === "touch" ? null : { x: event.clientX, y: event.clientY };
  if (!event.target.closest?.(".moved")) forgetMoved();
};
document.addEventListener("pointermove", trackPointer);
document.addEventListener("pointerover", trackPointer); // a page can load under a pointer that rests
document.addEventListener("htmx:before:swap", () => {
  const hovered = underPointer();
  aimedAt = { pointer: hovered?.matches(".moved") ? null : meaningOf(hovered), focus: meaningOf(document.activeElement) };
});
document.addEventListener("htmx:after:swap", () => {
  forgetMoved();
  const hovered = underPointer();
  if (meaningOf(hovered) !== aimedAt.pointer) hovered?.classList.add("moved");
  if (aimedAt.focus && meaningOf(document.activeElement) !== aimedAt.focus) document.activeElement.blur();
});
document.addEventListener("click", (event) => {
  if (event.detail && event.target.closest(".moved")) event.preventDefault(); // a key press has no detail
});

// A refresh leaves the forms of signals in place, with what is typed. It disables those whose question is over.
document.addEventListener("htmx:after:swap", () => {
  const open = document.querySelector("#open-questions")?.dataset.tokens.split(" ") ?? [];
  for (const each of document.querySelectorAll("fieldset.question")) {
    each.disabled = !open.includes(each.dataset.token);
    each.querySelector(".over").hidden = !each.disabled;
  }
});

document.addEventListener("change", (event) => {
  if (event.target.id === "all") {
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
  document.addEventListener("DOMContentLoaded", () => {
    setTimeout(() => document.querySelector("#continue form")?.requestSubmit(), 100);
  });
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
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("a, button")) event.preventDefault();
});

// The next page can come between the two clicks, with anything under the pointer, and not every device counts clicks
// across pages. So a new page covers the spot of the last click for half a second.
const DOUBLE_CLICK_MS = 500;
document.addEventListener("click", (event) => {
  if (event.detail) sessionStorage.setItem("rowlock_click", `${event.clientX}px ${event.clientY}px`);
});
const lastClick = sessionStorage.getItem("rowlock_click");
sessionStorage.removeItem("rowlock_click");
if (lastClick) {
  const cover = document.createElement("div");
  cover.id = "click-cover";
  cover.style.translate = lastClick;
  document.documentElement.append(cover);
  document.addEventListener("DOMContentLoaded", () => setTimeout(() => cover.remove(), DOUBLE_CLICK_MS));
}
