// The pages work without this script. It updates the parts with data-live, or says why it does not.
// It also opens the forms of commands in a dialog, and adds three keys: "/" for the search, "j" and
// "k" for the next and the previous transaction.
"use strict";

const INTERVAL_MS = 2000;
const INTERVAL_AFTER_FAILURES_MS = 5000;
const NO_RESPONSE = "The coordinator does not respond. This page is not up to date.";
const SELECTED = "This page is not updated while rows or text are selected.";
// The server recognises an update by the header If-None-Match, so even the first update needs a
// value for it.
let etag = '""';
let failures = 0;
let isLeaving = false;
let isOpeningDialog = false;

function showNote(text) {
  const note = document.querySelector(".stale");
  if (note?.textContent === text) return;
  note?.remove();
  if (!text) return;
  const next = Object.assign(document.createElement("p"), { className: "stale", textContent: text });
  next.setAttribute("role", "status");
  document.body.append(next);
}

function hasSelection(parts) {
  const selection = getSelection();
  return document.querySelector(".list :checked")
    || (!selection.isCollapsed && parts.some((part) => selection.containsNode(part, true)));
}

// Loads the page with a GET request, because a reload would send a form again.
function loadAgain() {
  isLeaving = true;
  location.replace(location.href.split("#")[0]);
}

async function update() {
  const parts = [...document.querySelectorAll("[data-live]")];
  if (!parts.length || document.hidden || isLeaving) return;
  const headers = { "if-none-match": etag };
  const response = await fetch(location.href, { headers, signal: AbortSignal.timeout(8000) });
  if (response.status >= 500) throw new Error(`status ${response.status}`);
  failures = 0;
  if (response.status === 304) return showNote("");
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const latest = parts.map((part) => page.querySelector(`[data-live="${part.dataset.live}"]`));
  // The address has another page now, such as the sign-in, or the page that an outage had replaced.
  if (latest.includes(null)) return loadAgain();
  if (hasSelection(parts)) return showNote(SELECTED);
  showNote("");
  etag = response.headers.get("etag") ?? etag;
  parts.forEach((part, index) => replaceContent(part, latest[index]));
}

// Replaces a live part, and keeps each fold open or closed, and the focus on the same control.
function replaceContent(part, latest) {
  for (const fold of part.querySelectorAll(".fold")) {
    latest.querySelector(`#${fold.id}`)?.toggleAttribute("open", fold.open);
  }
  if (latest.innerHTML === part.innerHTML) return;
  const focused = part.contains(document.activeElement) && document.activeElement;
  part.replaceChildren(...latest.childNodes);
  if (focused) focusCopyOf(focused);
}

function identityOf(control) {
  const form = control.closest("form")?.querySelector("[name=filter]")?.value;
  const fold = control.matches("summary") && control.parentElement.id;
  return [control.tagName, control.getAttribute("href"), control.value, form, fold].join();
}

// Focuses the current copy of a control, because an update may have replaced or removed it.
function focusCopyOf(control) {
  const controls = [...document.querySelectorAll("main :is(a, button, input, summary)")];
  const copy = controls.find((each) => identityOf(each) === identityOf(control));
  (control.isConnected ? control : copy ?? document.querySelector("main")).focus({ preventScroll: true });
}

async function tryToUpdate() {
  try {
    await update();
  } catch {
    failures += 1;
    if (failures > 1 && !document.querySelector("[data-live=outage]")) showNote(NO_RESPONSE);
  }
}

async function updateForever() {
  await tryToUpdate();
  setTimeout(updateForever, failures > 1 ? INTERVAL_AFTER_FAILURES_MS : INTERVAL_MS);
}
setTimeout(updateForever, INTERVAL_MS);
document.addEventListener("visibilitychange", tryToUpdate);
// "Back" can restore a page from before a command or a sign-out.
window.addEventListener("pageshow", (event) => event.persisted && loadAgain());

async function fetchPage(address) {
  const response = await fetch(address);
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

async function openDialog(link) {
  const form = (await fetchPage(link.href)).querySelector("#command");
  if (!form) return location.assign(link.href);
  const dialog = document.createElement("dialog");
  dialog.append(form);
  dialog.setAttribute("aria-labelledby", "command-title");
  document.body.append(dialog);
  dialog.addEventListener("close", () => { dialog.remove(); focusCopyOf(link); });
  dialog.querySelector("[data-close]")?.addEventListener("click", (event) => {
    event.preventDefault();
    dialog.close();
  });
  dialog.showModal();
  dialog.querySelector("#timeout, #reason")?.focus();
  // On a phone, the focus would scroll the effect out of sight.
  dialog.scrollTop = 0;
}

// The second click of a double click would hit whatever the first one has opened.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("a, button")) event.preventDefault();
});

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[data-dialog]");
  const opensTab = event.ctrlKey || event.metaKey || event.shiftKey || event.button;
  if (!link || opensTab || event.defaultPrevented) return;
  event.preventDefault();
  if (isOpeningDialog) return;
  isOpeningDialog = true;
  openDialog(link).catch(() => location.assign(link.href)).finally(() => { isOpeningDialog = false; });
});

// The server computes the new expiry, so that only it has to parse durations.
document.addEventListener("input", async ({ target }) => {
  if (target.id !== "timeout") return;
  const typed = target.value;
  const address = `${target.form.action}&${new URLSearchParams({ timeout: typed })}`;
  const latest = (await fetchPage(address).catch(() => null))?.querySelector(".expiry");
  if (latest && target.value === typed) {
    target.form.querySelector(".expiry").replaceChildren(...latest.childNodes);
  }
});

// `maxlength` would count characters instead of bytes, and silently cut a pasted text.
document.addEventListener("input", ({ target }) => {
  const most = target.dataset.bytesMax;
  if (!most) return;
  const bytes = new TextEncoder().encode(target.value.trim()).length;
  target.setCustomValidity(bytes > most ? `Shorten this text from ${bytes} to ${most} bytes.` : "");
});

function focusTransaction(step) {
  const links = [...document.querySelectorAll("main .list .xid, main .xids .xid")];
  const index = links.indexOf(document.activeElement) + step;
  links[Math.min(Math.max(index, 0), links.length - 1)]?.focus();
}

document.addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input, textarea, select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "/") {
    event.preventDefault();
    document.querySelector("#find").select();
  } else if (event.key === "j") {
    focusTransaction(1);
  } else if (event.key === "k") {
    focusTransaction(-1);
  }
});
