// Chooses the node for API requests: the node that served the page, or another one if it stops responding. The page's
// connect-src policy lists the cluster's nodes, and they accept requests from each other's pages.
import { computed, signal } from "./html.js";

const ASK_MS = 3000; // a healthy node responds immediately

export const home = signal(location.origin);
export const isAway = computed(() => home.value !== location.origin);
let others = [];
let search = null;
let isInside = false; // the page was opened at an address that only the nodes' own network may reach

// Return the node's origin, or "" if its address is invalid. Nodes can report any address.
export function originOf({ http_address: address, public: host }) {
  const outside = host ? address.replace(/^.*:/, host.includes(":") ? `[${host}]:` : `${host}:`) : address;
  const url = `${location.protocol}//${isInside ? address : outside}`;
  return URL.canParse(url) ? new URL(url).origin : "";
}
export function know(nodes) {
  isInside = nodes.some((node) => node.http_address === location.host && node.public !== location.hostname);
  others = nodes.filter((node) => node.status !== "down").map(originOf).filter(Boolean);
}

const isReady = async (origin) => {
  const answer = await fetch(`${origin}/v1/readyz`, { signal: AbortSignal.timeout(ASK_MS) });
  if (!answer.ok) throw new Error(`${origin} is not ready`);
  return origin;
};

async function another(from) {
  const candidates = [...new Set([location.origin, ...others])].filter((origin) => origin !== from);
  const found = await Promise.any(candidates.map(isReady)).catch(() => null);
  if (found) home.value = found;
  return Boolean(found);
}

// Switch to a ready node, if there is one, after `from` failed a request. Stay on `from` if it has already recovered.
// Concurrent callers share one search.
export async function moveFrom(from) {
  if (home.value !== from) return true;
  search ??= isReady(from).then(() => true, () => another(from)).finally(() => (search = null));
  return search;
}

// Switch back to the node that served the page once it is ready again.
export const comeBack = () => isAway.value && isReady(location.origin).then((origin) => (home.value = origin), () => {});
