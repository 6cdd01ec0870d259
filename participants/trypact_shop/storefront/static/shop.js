// The pages work without this file. It updates the parts of a page whose state can change, and an
// error page after its outage. It also restores the focus after a form has reloaded its page.
"use strict";

// The address of a form's reply is valid only once.
const address = new URL(location);
if (address.searchParams.has("reply")) {
  address.searchParams.delete("reply");
  history.replaceState(null, "", address);
}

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

// An update must neither replace a form that is being sent, nor load the page again meanwhile.
let isLeaving = false;
addEventListener("submit", (event) => (isLeaving = !event.defaultPrevented));
addEventListener("pageshow", () => (isLeaving = false));

const load = (url) => fetch(url || location.href, { headers: { "X-Refresh": "yes" } }).catch(() => null);

function poll(update, delayMs) {
  const next = () => poll(update, delayMs);
  setTimeout(() => (isLeaving || document.hidden ? next() : update().finally(next)), delayMs());
}

// Returns the text by which two versions of a part are compared. It includes the hidden fields,
// because they have the order's version, which its forms need.
function stateOf(part) {
  const copy = part.cloneNode(true);
  copy.querySelectorAll(".problem, textarea, [name=form_token]").forEach((each) => each.remove());
  const values = [...copy.querySelectorAll("[type=hidden]")].map((field) => field.value);
  return [copy.textContent.replace(/\s+/g, " "), ...values].join();
}

// A part does not change while its user fills in a form or corrects it. The page then shows that it
// may be out of date, as it does when the update fails.
async function refresh(part) {
  const response = await load(part.dataset.live);
  const html = response?.ok ? await response.text() : "";
  const current = new DOMParser().parseFromString(html, "text/html").getElementById(part.id);
  if (isLeaving) return;
  const isInUse = part.querySelector(".problem, details[open], :is(input, select, textarea):focus");
  let isOutdated = !current || stateOf(current) !== stateOf(part);
  if (current && isOutdated && !isInUse) {
    part.replaceChildren(...current.childNodes);
    isOutdated = false;
  }
  if (!part.dataset.live) document.querySelector("#outdated").hidden = !isOutdated;
}
for (const part of document.querySelectorAll("[data-live]")) {
  poll(() => refresh(part), () => (part.querySelector("[data-pending]") ? 400 : 2000));
}

async function reloadAfterOutage() {
  if ((await load())?.status < 500 && !isLeaving) location.reload();
}
if (document.querySelector("[data-outage]")) poll(reloadAfterOutage, () => 2000);
