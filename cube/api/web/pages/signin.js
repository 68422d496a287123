import { file } from "../lib/files.js";
import { html, useState } from "../lib/html.js";
import { link, start } from "../lib/store.js";
import { keepToken } from "../lib/token.js";
import { Command } from "../parts/widgets.js";

export function SignIn() {
  const [token, setToken] = useState("");
  const { why } = link.value;
  function submit(event) {
    event.preventDefault();
    keepToken(token.trim());
    start();
  }
  return html`<div class="gate">
    <img src=${file("cube.svg")} width="40" height="40" alt="" />
    <h1>Sign in to ${location.hostname}</h1>
    <form onSubmit=${submit}>
      <label>Token<input type="password" autocomplete="current-password" autofocus value=${token} onInput=${(event) => setToken(event.target.value)} aria-describedby="why" aria-invalid=${Boolean(why)} /></label>
      ${why && html`<p id="why" class="bad" role="alert">${why}</p>`}
      <button class="main" disabled=${!token.trim()}>Sign in</button>
    </form>
    <p class="soft">No token? This command opens the dashboard and signs you in:</p><${Command} text="cube ui" />
    <p class="soft">To create a read-only token for a colleague:</p><${Command} text="cube token create --role viewer --description ana" />
  </div>`;
}
