// With the number of its trade, this address opens no other trade. It redirects to the order's page
// once the code can no longer pay the order.
const address = new URL(location);
address.searchParams.set("trade", document.querySelector("main").dataset.trade);
history.replaceState(null, "", address);

setInterval(async () => {
  const response = await fetch(location.href, { redirect: "manual" }).catch(() => null);
  if (response?.type === "opaqueredirect") location.reload();
}, 2000);
