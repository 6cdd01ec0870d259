// The checkout works without this file. It updates the price without loading the page again, and
// keeps the buyer's input in the tab's history entry, so that Reload and Back restore it.
const form = document.querySelector("#checkout");
const discounts = form.querySelector("#discounts");
const fields = [...form.querySelectorAll("input:not([type=hidden])")];
const isChoice = (field) => field.type === "checkbox" || field.type === "radio";
const entered = () => fields.filter((field) => (isChoice(field) ? field.checked : field.value));

function addressOfPrice() {
  const chosen = entered().filter((field) => discounts.contains(field));
  return `${form.action}?${new URLSearchParams(chosen.map((field) => [field.name, field.value]))}`;
}

function save(address) {
  const values = entered().map((field) => [field.name, field.value]);
  history.replaceState({ buyer: form.dataset.buyer, values }, "", address);
}

function restore(values) {
  const saved = new URLSearchParams(values);
  for (const field of fields) {
    if (isChoice(field)) field.checked = saved.has(field.name, field.value);
    else field.value = saved.get(field.name) ?? "";
  }
  for (const field of entered()) field.closest("details")?.setAttribute("open", "");
}

// Returns whether the page has the new price. Only loading it again shows any other change.
async function loadPrice() {
  const address = addressOfPrice();
  save(address);
  const response = await fetch(address, { redirect: "manual", headers: { "X-Refresh": "yes" } }).catch(() => null);
  const page = new DOMParser().parseFromString(response?.ok ? await response.text() : "", "text/html");
  const { buyer = form.dataset.buyer, offer } = page.getElementById(form.id)?.dataset ?? {};
  if (buyer !== form.dataset.buyer) {
    // The form is submitted so that the server explains the change of account. A reload would
    // silently offer the cart and the balance of that other account.
    form.append(Object.assign(document.createElement("input"), { type: "hidden", name: "update" }));
    form.submit();
    return false;
  }
  if (offer !== form.dataset.offer) {
    location.reload();
    return false;
  }
  for (const part of form.querySelectorAll("[data-priced]")) {
    const current = page.getElementById(part.id);
    // A button that is replaced during a click would lose the click.
    if (!current.isEqualNode(part)) part.replaceChildren(...current.childNodes);
  }
  return true;
}

// Each price invalidates the token of the one before, so the requests run one after another.
let pricing = null;
function updatePrice() {
  const update = Promise.resolve(pricing).then(loadPrice).finally(() => {
    if (pricing === update) pricing = null;
  });
  pricing = update;
}

discounts.addEventListener("change", updatePrice);
form.addEventListener("input", () => save());
form.addEventListener("submit", async (event) => {
  if (event.submitter?.id === "update") {
    event.preventDefault();
    updatePrice();
  } else if (pricing) {
    // The order waits for the new price, because the click on "Place order" may itself have left
    // the amount field.
    event.preventDefault();
    if (await pricing) form.querySelector("#place")?.click();
  }
});

if (history.state?.buyer === form.dataset.buyer) {
  const priced = addressOfPrice();
  restore(history.state.values);
  if (addressOfPrice() !== priced) updatePrice();
}
save();
