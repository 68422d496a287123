// Signs in a browser that `cube ui` opened at /ui/#sign-in=CODE. The code works once, on this node, for five minutes.
//
//   const error = await arrive();   // before the router reads the URL and before any API request
//
// Returns "" if there was no code or the token is now kept by lib/token.js. Otherwise returns an
// error message for the sign-in page. The code is always removed from the address bar and the tab's history at once.
import { keepToken } from "./token.js";

const CODE = /^#sign-in=([\w-]+)$/;

export async function arrive() {
  const code = CODE.exec(location.hash)?.[1];
  if (!code) return "";
  history.replaceState(history.state, "", location.pathname + location.search);
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify({ code }) };
  const answer = await fetch("/v1/sign-in", options).catch(() => null);
  if (!answer) return "This node is not responding";
  const said = await answer.json().catch(() => ({}));
  if (!answer.ok) return `${said.detail ?? "This link is not valid"}; run cube ui again, or sign in with a token`;
  keepToken(said.token);
  return "";
}
