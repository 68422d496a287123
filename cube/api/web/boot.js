// Reloads the page if a module fails to load. Browsers abort requests when the network changes, for example when a laptop
// wakes up or Docker starts a container.
(() => {
  const TRIES = 5;
  const KEY = "cube-load-tries";
  const tries = Number(sessionStorage.getItem(KEY) ?? 0);
  addEventListener("load", () => document.querySelector("main") && sessionStorage.removeItem(KEY));
  addEventListener("error", ({ target }) => {
    if (target.tagName !== "SCRIPT") return;
    sessionStorage.setItem(KEY, tries + 1);
    if (tries < TRIES) setTimeout(() => location.reload(), 300 * (tries + 1));
    else document.body.textContent = "This page could not be loaded completely. Check that the node is reachable.";
  }, true);
})();
