// Refreshes the elements that have `data-refresh`, and sends the plan's requests. The pages are readable without this script.
const REFRESH_INTERVAL_MS = 5000;
// A commit responds within ten seconds.
const TIMEOUT_MS = 15000;

// Returns the body of a response, or throws an error whose message is meant for the user.
async function send(path, options) {
  let response, body;
  try {
    // A relative address would inherit a password in the page's address, which `fetch` rejects.
    response = await fetch(location.origin + path, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    body = await response.text();
  } catch {
    throw new Error("this node is not responding");
  }
  if (response.ok) return body;
  if (response.status === 401) throw new Error("your secret is not accepted; reload the page to sign in again");
  const isJson = response.headers.get("content-type") === "application/json";
  throw new Error(isJson ? JSON.parse(body).message : `the response has the status ${response.status}`);
}

// Replacing an element would lose the keyboard focus, the selection, and the text in its form.
function isInUse(part) {
  const selection = getSelection();
  return (
    part.querySelector(":focus-visible, button:disabled, output:not(:empty)") ||
    part.querySelector("#confirmation")?.value ||
    (!selection.isCollapsed && selection.containsNode(part, true))
  );
}

async function refresh() {
  const outdated = document.getElementById("outdated");
  try {
    const html = await send(location.pathname, { headers: { accept: "text/html" } });
    const page = new DOMParser().parseFromString(html, "text/html");
    for (const part of document.querySelectorAll("[data-refresh]")) {
      const isPaused = part.dataset.refresh !== "always" && Boolean(isInUse(part));
      if (part.classList.toggle("paused", isPaused)) continue;
      const offsets = [...part.querySelectorAll(".wide")].map((table) => table.scrollLeft);
      part.replaceChildren(...page.getElementById(part.id).childNodes);
      part.querySelectorAll(".wide").forEach((table, at) => (table.scrollLeft = offsets[at] ?? 0));
    }
    const notice = document.querySelector(".paused") ? "Updates are paused inside the dashed line while you use it." : "";
    const paused = document.getElementById("paused");
    // Screen readers announce every change.
    if (paused.textContent !== notice) paused.textContent = notice;
    document.title = page.title;
    outdated.textContent = "";
  } catch (error) {
    document.title = "Out of date";
    outdated.textContent = `This page is out of date: ${error.message}.`;
  }
}

async function keepRefreshing() {
  if (!document.hidden) await refresh();
  setTimeout(keepRefreshing, REFRESH_INTERVAL_MS);
}

document.addEventListener("submit", async (event) => {
  const { target: form, submitter } = event;
  if (!form.matches(".plan")) return;
  event.preventDefault();
  const isDiscard = submitter.name === "discard";
  const body = JSON.stringify(Object.fromEntries(new FormData(form)));
  submitter.disabled = true;
  try {
    if (isDiscard) await send("/admin/plan", { method: "DELETE" });
    else await send(form.getAttribute("action"), { method: "POST", headers: { "content-type": "application/json" }, body });
    const result = document.createElement("section");
    result.role = "status";
    result.textContent = isDiscard ? "The plan was discarded." : "The plan was committed.";
    form.closest("section").replaceWith(result);
  } catch (error) {
    form.querySelector("output").textContent = `Error: ${error.message}.`;
    submitter.disabled = false;
  }
});

if (document.querySelector("[data-refresh]")) setTimeout(keepRefreshing, REFRESH_INTERVAL_MS);
