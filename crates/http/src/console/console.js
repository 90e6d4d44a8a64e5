// Renews the page every few seconds, and sends the buttons' requests. Without it, the page can be read all the same.
const EVERY = 5000;

function prepare() {
  for (const actions of document.querySelectorAll(".now .actions")) actions.hidden = false;
}

async function renew() {
  // A reader who selects text or uses a button is not interrupted.
  const isBusy = document.hidden || !getSelection().isCollapsed || document.activeElement.closest(".now button");
  if (isBusy) return;
  try {
    const answer = await fetch("/", { headers: { accept: "text/html" } });
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (!answer.ok || !page.querySelector(".now")) throw new Error(answer.status);
    document.querySelector(".now").replaceWith(page.querySelector(".now"));
    document.title = page.title;
    prepare();
  } catch {
    document.title = "No answer";
    const verdict = document.querySelector(".verdict");
    verdict.classList.add("unwell");
    verdict.querySelector("h2").textContent = "! This node does not answer";
  }
}

document.addEventListener("click", async (event) => {
  const { method, path } = event.target.dataset;
  if (!method) return;
  event.target.disabled = true;
  const answer = await fetch(path, { method, headers: { "content-type": "application/json" } });
  const said = answer.ok ? "Done." : (await answer.json()).message;
  event.target.closest("section").querySelector("p").textContent = said;
  event.target.disabled = false;
  event.target.blur();
});

prepare();
setInterval(renew, EVERY);
