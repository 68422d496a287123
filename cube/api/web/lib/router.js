// Client-side routing with shareable URLs under /ui/.
import { computed, signal } from "./html.js";

const ROOT = "/ui/";
const here = () => decodeURIComponent(location.pathname.slice(ROOT.length)).replace(/\/$/, "");

export const path = signal(here());
export const place = computed(() => path.value.split("/")); // ["jobs", "shop"]

export const href = (to) => ROOT + to.split("/").map(encodeURIComponent).join("/");

export function go(to) {
  history.pushState(null, "", href(to));
  path.value = here();
  scrollTo(0, 0);
}

addEventListener("popstate", () => (path.value = here()));

// Intercept only plain clicks, so that "open in new tab" and "copy link" still work.
document.addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href]");
  if (!link || event.defaultPrevented || event.button || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (link.target || link.origin !== location.origin || !link.pathname.startsWith(ROOT)) return;
  event.preventDefault();
  go(decodeURIComponent(link.pathname.slice(ROOT.length)));
});
