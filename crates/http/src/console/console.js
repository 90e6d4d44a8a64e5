// Refreshes the elements that have `data-refresh`, continues unfinished searches, and sends the plan's requests. The pages are
// readable without this script.
const REFRESH_INTERVAL_MS = 5000;
// A commit responds within ten seconds.
const TIMEOUT_MS = 15000;

// An error after which the node may have performed the request.
class NoAnswer extends Error {}

const parse = (html) => new DOMParser().parseFromString(html, "text/html");

// Returns the body of a response, or throws an error whose message is meant for the user.
async function send(path, options) {
  let response, body;
  try {
    // A relative address would inherit a password in the page's address, which `fetch` rejects.
    response = await fetch(location.origin + path, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    body = await response.text();
  } catch {
    throw new NoAnswer("this node is not responding");
  }
  if (response.ok) return body;
  if (response.status === 401) throw new Error("your secret is not accepted; reload the page to sign in again");
  const isJson = response.headers.get("content-type") === "application/json";
  const message = isJson ? JSON.parse(body).message : parse(body).querySelector("#failure p")?.textContent;
  // A response without a message is from a proxy.
  throw message ? new Error(message) : new NoAnswer(`the response has the status ${response.status}`);
}

async function load(path) {
  return parse(await send(path, { headers: { accept: "text/html" } }));
}

// Replacing an element would lose the keyboard focus, the selection, and the text in its form.
function isInUse(part) {
  const selection = getSelection();
  return (
    part.querySelector(":focus-visible, button:disabled") ||
    part.querySelector("#confirmation")?.value ||
    (!selection.isCollapsed && selection.containsNode(part, true))
  );
}

async function refresh() {
  const outdated = document.getElementById("outdated");
  try {
    const page = await load(location.pathname);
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

// Inserts the new names into the sorted list. The others stay in the document, and keep the keyboard focus.
function merge(list, items) {
  const known = new Set([...list.children].map((item) => item.textContent));
  const all = [...list.children, ...[...items].filter((item) => !known.has(item.textContent))];
  all.sort((one, other) => (one.textContent < other.textContent ? -1 : 1));
  all.reduceRight((after, item) => (item.parentNode === list ? item : list.insertBefore(item, after)), null);
}

// Adds the following pages to a list that is neither full nor complete.
async function continueSearch(list) {
  const next = () => list.children.length < list.parentNode.dataset.limit && document.querySelector("[rel=next]");
  if (!next()) return;
  const isFirstPage = !document.querySelector(".later");
  const status = Object.assign(document.createElement("p"), { role: "status", textContent: "Searching… " });
  const button = status.appendChild(Object.assign(document.createElement("button"), { textContent: "Stop" }));
  const stop = (reason) => (status.textContent = `The search has stopped${reason}. The next page continues it.`);
  button.onclick = () => stop("");
  document.getElementById("progress").before(status);
  try {
    while (next()) {
      const page = await load(next().getAttribute("href"));
      if (!button.isConnected) return;
      merge(list, page.querySelectorAll(".names li"));
      if (isFirstPage) page.querySelectorAll(".later").forEach((element) => element.remove());
      if (list.children.length > 0) page.querySelector(".none")?.remove();
      for (const part of ["#progress", ".pager"]) document.querySelector(part).replaceWith(page.querySelector(part));
    }
    status.remove();
  } catch (error) {
    if (button.isConnected) stop(`: ${error.message}`);
  }
}

document.addEventListener("submit", async (event) => {
  const { target: form, submitter } = event;
  if (!form.matches(".plan")) return;
  event.preventDefault();
  const isDiscard = submitter.value === "discard";
  const body = JSON.stringify(Object.fromEntries(new FormData(form, submitter)));
  const outcome = document.getElementById("outcome");
  const report = (text, className) =>
    outcome.replaceChildren(Object.assign(document.createElement("section"), { textContent: text, className }));
  submitter.disabled = true;
  report(isDiscard ? "Aborting the plan…" : "Committing the plan…", "");
  try {
    await send(form.getAttribute("action"), { method: "POST", headers: { "content-type": "application/json" }, body });
    report(isDiscard ? "The plan was aborted." : "The plan was committed.", "");
    form.closest("section").remove();
  } catch (error) {
    const unknown = `The outcome is unknown: ${error.message}. The plan may have been ${isDiscard ? "aborted" : "committed"}.`;
    report(error instanceof NoAnswer ? unknown : `Error: ${error.message}.`, "problem");
  }
  // The form must not stay in use, because the plan may have changed whatever the outcome is.
  form.reset();
  submitter.disabled = false;
  outcome.focus();
  await refresh();
});

if (document.querySelector("[data-refresh]")) setTimeout(keepRefreshing, REFRESH_INTERVAL_MS);
document.querySelectorAll(".names").forEach(continueSearch);
