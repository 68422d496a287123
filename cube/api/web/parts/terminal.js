// A shell in a task. xterm.js is loaded on first use, so that it does not slow down other pages.
import { exec } from "../lib/api.js";
import { addStyles } from "../lib/files.js";
import { html, useEffect, useRef, useState } from "../lib/html.js";
import { act } from "./confirm.js";
import { Command, Panel } from "./widgets.js";

const ROWS = 18;

// xterm.js writes its rules into <style> elements, which the Content Security Policy blocks. Constructed style sheets are
// allowed, so while the terminal opens, give it fake <style> elements that write to such sheets.
function openStrictly(terminal, box) {
  const sheets = [];
  const makeStyle = () => {
    const sheet = new CSSStyleSheet();
    sheets.push(sheet);
    const stand = Object.assign(document.createElement("i"), { hidden: true });
    return Object.defineProperty(stand, "textContent", { set: (text) => sheet.replaceSync(text) });
  };
  const create = Document.prototype.createElement;
  document.createElement = (name, ...rest) => (name === "style" ? makeStyle() : create.call(document, name, ...rest));
  try {
    terminal.open(box);
  } finally {
    delete document.createElement; // restores the prototype's method
  }
  document.adoptedStyleSheets = [...document.adoptedStyleSheets, ...sheets];
  return () => (document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => !sheets.includes(sheet)));
}

function Screen({ task }) {
  const box = useRef();
  useEffect(() => {
    let terminal, session, removeStyles;
    let gone = false;
    addStyles("vendor/xterm.css");
    act("", () => import("../vendor/xterm.js").then(({ Terminal }) => {
      if (gone) return;
      const [cell, look] = [7.3, getComputedStyle(box.current)];
      terminal = new Terminal({
        rows: ROWS, cols: Math.max(30, Math.floor((box.current.clientWidth - 36) / cell)), fontSize: 12, fontFamily: look.fontFamily, cursorBlink: true,
        theme: { background: look.backgroundColor, foreground: look.color, cursor: look.color },
      });
      removeStyles = openStrictly(terminal, box.current);
      terminal.focus();
      session = exec(task, ["sh"], (text) => terminal.write(text), { rows: terminal.rows, columns: terminal.cols });
      terminal.onData(session.write);
    }));
    return () => {
      gone = true;
      session?.close();
      terminal?.dispose();
      removeStyles?.();
    };
  }, [task.id]);
  return html`<div ref=${box} class="shell" />`;
}

export function TerminalPanel({ task }) {
  const [open, setOpen] = useState(false);
  const runs = task.state === "running";
  return html`<${Panel} title="Terminal" id="terminal"
      actions=${html`<${Command} text="cube exec ${task.name} -- sh" /><button disabled=${!runs} onClick=${() => setOpen(!open)}>${open ? "Close" : "Open a shell"}</button>`}>
    ${open && runs && html`<${Screen} task=${task} />`}
    ${!runs && html`<p class="empty">The task is not running. See its logs for the reason.</p>`}<//>`;
}
