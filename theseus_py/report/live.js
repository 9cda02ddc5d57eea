// Replaces the report by a newer one, and keeps the reader's place, selection and open folds.
const badge = document.getElementById("live");
const pause = 1000 * Number(document.currentScript.dataset.seconds);
let shown = "";

async function refresh() {
  try {
    const answer = await fetch(location.pathname, { cache: "no-store" });
    const text = await answer.text();
    if (!answer.ok) throw new Error(text);
    if (text !== shown && getSelection().isCollapsed) {
      const fresh = new DOMParser().parseFromString(text, "text/html").querySelector("main");
      for (const fold of fresh.querySelectorAll("details")) fold.open = document.getElementById(fold.id)?.open;
      document.querySelector("main").replaceWith(fresh);
      shown = text;
    }
    badge.textContent = "live";
    badge.className = "";
  } catch (error) {
    badge.textContent = error instanceof TypeError ? "not live: theseus top does not answer" : error.message;
    badge.className = "stale";
  }
  setTimeout(refresh, pause);
}

setTimeout(refresh, pause);
