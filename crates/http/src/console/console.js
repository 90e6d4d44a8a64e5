// Refreshes the console every few seconds and sends the buttons' requests. The page is readable without this script.
const REFRESH_INTERVAL_MS = 5000;

function prepare() {
  for (const actions of document.querySelectorAll(".now .actions")) actions.hidden = false;
}

async function refresh() {
  // Skip the refresh while the page is hidden, text is selected or a button has focus.
  const isBusy = document.hidden || !getSelection().isCollapsed || document.activeElement.closest(".now button");
  if (isBusy) return;
  try {
    const response = await fetch("/", { headers: { accept: "text/html" } });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!response.ok || !page.querySelector(".now")) throw new Error(response.status);
    document.querySelector(".now").replaceWith(page.querySelector(".now"));
    document.title = page.title;
    prepare();
  } catch {
    document.title = "Unreachable";
    const health = document.querySelector(".health");
    health.classList.add("unhealthy");
    health.querySelector("h2").textContent = "! This node is not responding";
  }
}

document.addEventListener("click", async (event) => {
  const { method, path } = event.target.dataset;
  if (!method) return;
  event.target.disabled = true;
  const response = await fetch(path, { method, headers: { "content-type": "application/json" } });
  const message = response.ok ? "Done." : (await response.json()).message;
  event.target.closest("section").querySelector("p").textContent = message;
  event.target.disabled = false;
  event.target.blur();
});

prepare();
setInterval(refresh, REFRESH_INTERVAL_MS);
