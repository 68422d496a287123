// Recognises the format of a pasted job, and formats the changes in its plan.
import { diff } from "./diff.js";

// Return the media type of a compose file, or of a job file in TOML or JSON.
export function mediaTypeOf(text) {
  const first = text.split("\n").map((line) => line.trim()).find((line) => line && !line.startsWith("#")) ?? "";
  if (first.startsWith("{")) return /"services"\s*:/.test(text) && !/"groups"\s*:/.test(text) ? "application/yaml" : "application/json";
  return /^(\[|[\w."' -]+=)/.test(first) ? "application/toml" : "application/yaml";
}

// Return [{ path, before, after }], as `diff` does. The paths of a compose job are its own keys.
export const changesOf = (plan) =>
  plan.changes.flatMap(({ path, compose_key: key = path, old, new: fresh }) => {
    if (path === "confidential") return []; // the job's list of values to hide
    const [field, shown] = [path, key].map((one) => one.replace(/^(groups|services)\./, ""));
    return diff({ [path]: old ?? undefined }, { [path]: fresh ?? undefined }).map((one) => ({ ...one, path: shown + one.path.slice(field.length) }));
  });

// Return the names of the variables that a compose file substitutes, ignoring `$$` and lines that are comments.
export function variablesOf(text) {
  const uses = text.replace(/^[ \t]*#.*$/gm, "").matchAll(/\$(?:\$|\{?([A-Za-z_]\w*))/g);
  return [...new Set([...uses].map(([, name]) => name).filter(Boolean))];
}
