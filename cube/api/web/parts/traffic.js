// Charts of the requests, errors and latency of each of a job's sites.
import { second } from "../lib/clock.js";
import { useAsked } from "../lib/fetching.js";
import { html, still } from "../lib/html.js";
import { list } from "../lib/text.js";
import { trafficSeries } from "../lib/traffic.js";
import { Chart } from "./chart.js";
import { Panel } from "./widgets.js";

const REFRESH_S = 10; // each refresh asks every node
const WHOLE = Array.from({ length: 10 }, (_, n) => [1, 2, 5].map((digit) => digit * 10 ** n)).flat();
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const count = (value) => compact.format(value);
const latency = (ms) => (ms == null ? "–" : ms < 1000 ? `${Math.round(ms)} ms` : `${Number((ms / 1000).toFixed(1))} s`);

const Site = still(({ traffic, site, id }) => {
  const { at, requests, errors, latency: times } = trafficSeries(traffic, traffic.sites[site]);
  const missing = Object.keys(traffic.missing);
  return html`<${Panel} title=${site} id=${id} note="last hour, by minute${missing.length ? `, without ${list(missing)}` : ""}">
    ${requests[0].summary ? html`<div class="body charts">
      <${Chart} title="Requests" at=${at} lines=${requests} text=${count} steps=${WHOLE} />
      <${Chart} title="Errors" at=${at} lines=${errors} text=${count} steps=${WHOLE} />
      <${Chart} title="Latency" at=${at} lines=${times} text=${latency} least=${10} />
    </div>` : html`<p class="empty">No requests.</p>`}<//>`;
});

export function Traffic({ job }) {
  const traffic = useAsked(`/v1/jobs/${job}/traffic`, Math.floor(second.value / REFRESH_S)).value;
  return traffic && Object.keys(traffic.sites).map((site, n) => html`<${Site} key=${site} traffic=${traffic} site=${site} id="traffic-${n}" />`);
}
