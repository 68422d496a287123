// Loads this release's static files. Their directory name contains the release's hash.
export const file = (name) => new URL(`../${name}`, import.meta.url).href;

export function addStyles(name) {
  const href = file(name);
  if (document.querySelector(`link[href="${href}"]`)) return;
  document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href }));
}
