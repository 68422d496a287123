// Splits output with ANSI colours into pieces { text, look }. Other escape sequences are dropped.
const ESCAPE = /\x1b\[([\d;]*)([A-Za-z])|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[()][A-Z0-9]|[\x00-\x08\x0b-\x1f\x7f]/g;
const PIECES_MAX = 50; // per line, so that a task's output cannot freeze the browser
const COLOURS = ["", "red", "green", "yellow", "blue", "magenta", "cyan", ""];

export function pieces(text) {
  const found = [];
  let [at, colour, bold] = [0, "", false];
  const add = (end) => end > at && found.push({ text: text.slice(at, end), look: [colour && `ansi-${colour}`, bold && "ansi-bold"].filter(Boolean).join(" ") });
  for (const match of text.matchAll(ESCAPE)) {
    add(match.index);
    if (found.length === PIECES_MAX) return [...found, { text: text.slice(match.index).replaceAll(ESCAPE, ""), look: "" }];
    at = match.index + match[0].length;
    if (match[2] !== "m") continue;
    for (const code of match[1].split(";").map(Number)) {
      if (code === 0) [colour, bold] = ["", false];
      else if (code === 1) bold = true;
      else if (code === 22) bold = false;
      else if (code === 39) colour = "";
      else if ((code >= 30 && code < 38) || (code >= 90 && code < 98)) colour = COLOURS[code % 10];
      else if (code === 38 || code === 48) break; // 256-colour and RGB parameters would be misread as codes
    }
  }
  add(text.length);
  return found;
}
