// The event history, newest first: the node's stored events, followed by live ones from the stream.
import { pastEvents } from "./api.js";
import { batch, signal } from "./html.js";
import { isNews } from "./eventtext.js";

const EVENTS_KEPT = 500;
const NEWS_KEPT = 50;
const PAST = 100; // past events to load for tasks, and again for the other topics
const PEOPLES = "job,deployment,node,cluster,exec,secret,config"; // topics that stay relevant longer than task events

export const events = signal([]);
export const news = signal([]); // user actions and failures, kept apart so that routine events do not evict them

const order = (a, b) => (a < b ? 1 : a > b ? -1 : 0);
const newestFirst = (a, b) => order(a.at, b.at) || b.index - a.index || order(Number(a.id.split(".")[1]), Number(b.id.split(".")[1]));
// Deduplicate by id, because the stored events and the stream overlap.
const merged = (known, found, most) => [...new Map([...known, ...found].map((event) => [event.id, event])).values()].sort(newestFirst).slice(0, most);

export function remember(found) {
  if (!found.length) return;
  const changed = found.filter(isNews);
  batch(() => {
    events.value = merged(events.value, found, EVENTS_KEPT);
    if (changed.length) news.value = merged(news.value, changed, NEWS_KEPT);
  });
}

export const forget = () => (events.value = news.value = []);

export const loadPast = async () => remember((await Promise.all([pastEvents("task", PAST), pastEvents(PEOPLES, PAST)])).flat());
