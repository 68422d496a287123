// Keeps the API token in this tab, and shares it with other tabs of the same origin.
//
// The token is in sessionStorage, so it is gone with the last tab. It is not in a cookie, which the browser would send
// automatically, nor in localStorage, where any later program at this address could read it.
const KEY = "cube-token";
const tabs = new BroadcastChannel(KEY);
let isAsking = false;

export const token = () => sessionStorage.getItem(KEY);
export const hasToken = () => Boolean(token());

export function keepToken(value) {
  isAsking = false;
  if (value) sessionStorage.setItem(KEY, value);
  else sessionStorage.removeItem(KEY);
}

export const signOutOtherTabs = () => tabs.postMessage({ signsOut: true });

// Answer other tabs from now on. If `asks` is true and this tab has no token, ask them for theirs.
export function joinTabs({ asks, onToken, onSignOut }) {
  tabs.onmessage = ({ data }) => {
    if (data.asks && hasToken()) tabs.postMessage({ token: token() });
    if (data.token && isAsking) keepToken(data.token), onToken();
    if (data.signsOut) keepToken(""), onSignOut();
  };
  isAsking = asks && !hasToken();
  if (isAsking) tabs.postMessage({ asks: true });
}
