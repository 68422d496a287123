// Tracks whether this tab is visible. A browser allows six connections per node across all tabs, so hidden tabs close their
// streams. Otherwise three tabs with logs would block a fourth.
import { signal } from "./html.js";

const PATIENCE_MS = 1000; // ignore brief switches to another tab

export const isSeen = signal(!document.hidden);
let timer = 0;
document.addEventListener("visibilitychange", () => {
  clearTimeout(timer);
  if (document.hidden) timer = setTimeout(() => (isSeen.value = false), PATIENCE_MS);
  else isSeen.value = true;
});

export async function untilSeen() {
  let leave;
  await new Promise((done) => (leave = isSeen.subscribe((now) => now && done())));
  leave();
}
