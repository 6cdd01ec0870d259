// The pages work without this file. It updates the price when a choice changes, and the page of an
// order while its status can change. It also restores the focus after a form has reloaded its page.
"use strict";

const update = document.querySelector("#update");
update?.form.addEventListener("change", (event) => {
  if (event.target.type === "checkbox") update.form.requestSubmit(update);
});

addEventListener("submit", (event) => {
  if (!event.submitter?.hasAttribute("data-keep-position")) return;
  const position = { path: location.pathname, id: document.activeElement.id, top: scrollY };
  sessionStorage.setItem("position", JSON.stringify(position));
});
const position = JSON.parse(sessionStorage.getItem("position"));
sessionStorage.removeItem("position");
if (position?.path === location.pathname) {
  scrollTo(0, position.top);
  document.getElementById(position.id)?.focus({ preventScroll: true });
}
document.querySelector(".problem")?.scrollIntoView({ block: "nearest" });

async function refresh(part) {
  const response = await fetch(location.href).catch(() => null);
  if (!response?.ok || part.contains(document.activeElement)) return;
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const current = page.querySelector("[data-live]");
  if (current && current.textContent !== part.textContent) part.replaceChildren(...current.childNodes);
}

// A page with a problem or an open form does not change while its user corrects the input.
const live = document.querySelector("[data-live]");
// A form can switch to another account, which has no access to this page.
let isLeaving = false;
addEventListener("submit", () => (isLeaving = true));
addEventListener("pageshow", () => (isLeaving = false));
const isBusy = () => isLeaving || document.hidden || live.querySelector(".problem, details[open]");
function poll() {
  const delayMs = live.querySelector("[data-pending]") ? 400 : 2000;
  setTimeout(() => (isBusy() ? poll() : refresh(live).finally(poll)), delayMs);
}
if (live) poll();
